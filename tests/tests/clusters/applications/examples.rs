//! The stacks of `examples/`, deployed from their own files and used as a client would. `tests/examples/images.py`
//! makes their images.

mod long {
    use std::path::{Path, PathBuf};
    use std::process::{Command, Stdio};

    use anyhow::{Context, Result, ensure};
    use regex_lite::Regex;
    use skep_lab::Stage;
    use skep_tests::{Cluster, client, eventually};
    use tempfile::TempDir;

    /// One node with a copy of an example, which is deployed as the stack `site`.
    struct Example {
        cluster: Cluster,
        directory: TempDir,
    }

    impl Example {
        /// `images`: each with the directory of its packages. `None`: packages are missing.
        fn new(name: &str, images: &[(&str, &str)]) -> Result<Option<Self>> {
            let packages: Option<Vec<PathBuf>> = images.iter().map(|(_, packages)| client(packages)).collect();
            let Some(packages) = packages else { return Ok(None) };
            let clients = packages.first().and_then(|first| first.parent()).context("no image")?;
            let (tests, directory) = (Path::new(env!("CARGO_MANIFEST_DIR")), tempfile::tempdir()?);
            let mut make = Command::new(tests.join("examples/images.py"));
            make.arg(clients).arg(directory.path().join("images")).args(images.iter().map(|(image, _)| image));
            ensure!(make.status()?.success(), "{make:?}");
            let mut copy = Command::new("cp");
            copy.arg("-r").arg(tests.join("../examples").join(name)).arg(directory.path().join("project"));
            ensure!(copy.status()?.success(), "{copy:?}");
            let example = Self { cluster: Cluster::staged(name, 1, 1, Stage::Swarm)?, directory };
            example.run("tar -c -C ../images . | skep load")?;
            Ok(Some(example))
        }

        /// Runs a line on the node, in the directory of the project. Returns its output and its errors.
        fn run(&self, line: &str) -> Result<String> {
            let mut shell = self.cluster.lab.exec("n1", "timeout")?;
            shell.args(["600", "sh", "-ec", line]).current_dir(self.directory.path().join("project"));
            shell.env("HOME", self.directory.path()).env("RESTIC_PASSWORD", "of this test").stdin(Stdio::null());
            let output = shell.output()?;
            let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
            ensure!(output.status.success(), "{line}: {text}");
            Ok(text)
        }

        fn deploy(&self, secrets: &[&str]) -> Result<()> {
            for name in secrets {
                self.run(&format!("openssl rand -hex 32 | skep secret create site_{name} -"))?;
            }
            self.run("skep stack deploy site; skep route ca > ../ca.pem").map(drop)
        }

        /// Requests a path with the cookies of earlier requests, follows redirects, and fails unless the page has this
        /// text.
        fn visit(&self, flags: &str, path: &str, text: &str) -> Result<String> {
            let page = self.run(&format!(
                "curl --silent --show-error --fail-with-body --location --noproxy '*' --cacert ../ca.pem \
                 --cookie ../cookies --cookie-jar ../cookies --header 'Origin: https://site.localhost' \
                 {flags} 'https://site.localhost{path}'"
            ))?;
            ensure!(page.contains(text), "{path} lacks {text:?}: {page}");
            Ok(page)
        }

        fn back_up(&self, dump: &str) -> Result<()> {
            self.run(&format!("skep backup create site_dumps -r ~/backups --before '{dump}'")).map(drop)
        }

        /// Follows the restore of the README. The dump is removed first, so that it has to come from the backup.
        fn restore(&self, service: &str, load: &str) -> Result<()> {
            self.run(&format!(
                "skep exec {service} sh -c 'rm /dumps/*'; skep service scale {service}=0
                 skep backup restore site_dumps -r ~/backups --force; skep service scale {service}=1
                 skep exec {service} {load}"
            ))?;
            Ok(())
        }

        fn end(self) -> Result<()> {
            eventually("a healthy cluster", || self.run("skep status"))?;
            self.cluster.down()
        }
    }

    /// The first group of a pattern in a page.
    fn find(pattern: &str, page: &str) -> Result<String> {
        Ok(Regex::new(pattern)?.captures(page).with_context(|| format!("no {pattern} in {page}"))?[1].to_owned())
    }

    #[test]
    #[ignore = "long: make test-full"]
    fn the_django_shop_confirms_orders_and_outlasts_a_failed_migration() -> Result<()> {
        let images = [("python", "python-image"), ("postgres", "postgresql")];
        let Some(shop) = Example::new("django", &images)? else { return Ok(()) };
        shop.deploy(&["db_password", "secret_key"])?;
        let order = |product: &str| {
            let token = find(r#"csrfmiddlewaretoken" value="(\w+)"#, &shop.visit("", "/", "<h1>Shop</h1>")?)?;
            shop.visit(&format!("--data 'csrfmiddlewaretoken={token}&product={product}'"), "/", product)?;
            eventually("the worker confirms", || shop.visit("", "/", &format!("{product}: confirmed")))
        };
        order("Honey")?;
        shop.visit("", "/admin/", "Django administration")?;
        shop.visit("", "/static/admin/css/base.css", "body")?;

        shop.run(
            "sed -i s/Shop/Store/ orders/templates/orders.html
             echo 'raise SystemExit(\"a broken migration\")' > orders/migrations/0002_broken.py",
        )?;
        let failure = shop.run("skep stack deploy site 2>&1 || echo status $?")?;
        ensure!(failure.contains("a broken migration") && failure.contains("status 2"), "{failure}");
        order("Wax")?;
        shop.run("rm orders/migrations/0002_broken.py; skep stack deploy site")?;
        ensure!(shop.visit("", "/", "<h1>Store</h1>")?.contains("Honey: confirmed"));

        // As in the guide to production.
        shop.run(
            r#"for name in db_password secret_key; do openssl rand -hex 32 | skep secret create staging_$name -; done
               skep stack deploy staging
               echo RESTIC_PASSWORD=sesame | skep secret create backup -
               unset RESTIC_PASSWORD; skep backup enable -r ~/backups --secret backup
               skep service scale staging_web=0 staging_worker=0 staging_db=0
               skep backup restore staging_db --from site_db --force
               skep service scale staging_db=1
               skep exec staging_db sh -c 'echo "alter user shop password '\''$(cat /run/secrets/db_password)'\''" | psql -U shop'
               skep stack deploy staging
               curl -fsS --noproxy '*' --cacert ../ca.pem https://staging.localhost | grep 'Wax: confirmed'"#,
        )?;
        shop.end()
    }

    #[test]
    #[ignore = "long: make test-full"]
    fn wordpress_is_installed_keeps_a_large_upload_and_is_restored() -> Result<()> {
        let images = [("wordpress", "wordpress"), ("mariadb", "mariadb")];
        let Some(blog) = Example::new("wordpress", &images)? else { return Ok(()) };
        blog.deploy(&["db_password"])?;
        let stranger = format!("--connect-to ::{}:", blog.cluster.lab.address("n1")?);
        let refusal = blog.visit(&stranger, "/", "").err().context("anybody can install it")?;
        ensure!(refusal.to_string().contains("403"), "{refusal}");
        let account = "weblog_title=Bees&user_name=anna&admin_password=p&admin_password2=p&admin_email=a@example.com";
        blog.visit(&format!("--data '{account}'"), "/wp-admin/install.php?step=2", "Success!")?;
        blog.run("sed -i 's|^ALLOW_FROM=.*|ALLOW_FROM=0.0.0.0/0,::/0|' .env; skep stack deploy site")?;
        eventually("the blog is public", || blog.visit(&stranger, "/", "Hello world!"))?;

        blog.visit("--data 'log=anna&pwd=p'", "/wp-login.php", "Dashboard")?;
        let nonce = blog.visit("", "/wp-admin/admin-ajax.php?action=rest-nonce", "")?;
        let api = |flags: &str, route: &str, text: &str| {
            blog.visit(
                &format!("--header 'X-WP-Nonce: {nonce}' {flags}"),
                &format!("/?rest_route=/wp/v2/{route}"),
                text,
            )
        };
        // More than PHP accepts by default.
        blog.run("yes pollen | head -c 10000000 > ../large.txt")?;
        let media = api("--form file=@../large.txt", "media", "source_url")?.replace("\\/", "/");
        let upload = find(r#""source_url":"https://site.localhost([^"]+)"#, &media)?;
        blog.run("skep service update --force site_web")?;
        blog.visit("--range 0-99", &upload, "pollen")?;

        blog.back_up("sh /database.sh dump")?;
        api("--data title=Defaced", "posts/1", "Defaced")?;
        blog.restore("site_db", "sh /database.sh load")?;
        ensure!(!blog.visit("", "/", "Hello world!")?.contains("Defaced"));
        blog.end()
    }

    #[test]
    #[ignore = "long: make test-full"]
    fn the_notes_in_sqlite_outlast_a_release_and_are_restored() -> Result<()> {
        let Some(notes) = Example::new("sqlite", &[("python", "python-image")])? else { return Ok(()) };
        notes.deploy(&[])?;
        notes.visit("--data text=first", "/", "<p>first</p>")?;
        notes.run("sed -i s/Notes/Guests/ templates/notes.html; skep stack deploy site")?;
        ensure!(notes.visit("", "/", "<h1>Guests</h1>")?.contains("<p>first</p>"));
        notes.back_up("flask dump")?;
        notes.visit("--data text=second", "/", "<p>second</p>")?;
        notes.restore("site_web", "flask load")?;
        ensure!(!notes.visit("", "/", "<p>first</p>")?.contains("second"));
        notes.end()
    }
}
