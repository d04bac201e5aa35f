//! Tests with malicious registries.
#![allow(clippy::unwrap_used)]

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpListener;
use std::sync::{Arc, Mutex};

use serde_json::json;
use skep_image::{Digest, Limits, Reference, Store};
use skep_registry::{Credentials, Error, Progress, Registries, Settings};

/// An HTTP server for the duration of the test. Returns its address and the received requests.
fn server(answer: impl Fn(&str) -> String + Send + 'static) -> (String, Arc<Mutex<Vec<String>>>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let seen = Arc::new(Mutex::new(Vec::new()));
    let received = Arc::clone(&seen);
    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let mut reader = BufReader::new(&stream);
            let mut request = String::new();
            // The client first tries TLS, whose handshake is not text.
            while reader.read_line(&mut request).is_ok_and(|read| read > 2) {}
            if request.is_empty() {
                continue;
            }
            let length = request.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
            let _ = reader.take(length.unwrap_or(0)).read_to_string(&mut request);
            // Store the request before answering, because the test checks it after the answer.
            received.lock().unwrap().push(request.to_lowercase());
            let _ = (&stream).write_all(answer(&request).as_bytes());
        }
    });
    (address, seen)
}

fn registries() -> (tempfile::TempDir, Registries) {
    let dir = tempfile::tempdir().unwrap();
    let store = Arc::new(Store::open(dir.path()).unwrap());
    (dir, Registries::new(store, Settings::default()))
}

fn ann() -> Credentials {
    Credentials { username: "ann".to_owned(), password: "secret".to_owned(), ..Credentials::default() }
}

const UNAUTHORIZED: &str = "HTTP/1.1 401 Unauthorized\r\nWWW-Authenticate: Basic realm=\"x\"\r\nContent-Length: 0\r\nConnection: close\r\n\r\n";

fn moved(to: &str) -> String {
    format!("HTTP/1.1 307 Moved\r\nLocation: {to}\r\nContent-Length: 0\r\nConnection: close\r\n\r\n")
}

/// An answer that names the token service at the host of a request.
fn needs_token(request: &str) -> String {
    let host = request.lines().find_map(|line| line.strip_prefix("host: ")).unwrap_or_default();
    UNAUTHORIZED.replace("Basic realm=\"x\"", &format!("Bearer realm=\"http://{host}/token\",service=\"x\""))
}

#[tokio::test]
async fn credentials_do_not_follow_a_redirect_to_another_host() {
    let with_token = Credentials { identitytoken: "secret".to_owned(), ..Credentials::default() };
    for (redirected, credentials) in
        [("/manifests/", ann()), ("/v2/", ann()), ("/token", ann()), ("/token", with_token)]
    {
        // The other host redirects once more, and then asks for credentials.
        let (other, received) =
            server(|request| if request.contains(" /first ") { moved("/second") } else { needs_token(request) });
        let (registry, _) = server(move |request| match redirected {
            path if request.lines().next().is_some_and(|line| line.contains(path)) => {
                moved(&format!("http://{other}/first"))
            }
            "/token" => needs_token(request),
            _ => UNAUTHORIZED.to_owned(),
        });
        let (_dir, registries) = registries();
        let name = Reference::parse(&format!("{registry}/web:1")).unwrap();
        registries.find(&name, None, &credentials).await.unwrap_err();
        let received = received.lock().unwrap();
        assert!(received.iter().any(|request| request.contains(" /second ")), "{redirected}: {received:?}");
        for secret in ["authorization", "referer", "secret"] {
            assert!(received.iter().all(|request| !request.contains(secret)), "{redirected}: {received:?}");
        }
    }
}

#[tokio::test]
async fn credentials_follow_a_redirect_within_the_registry() {
    let (registry, received) =
        server(|request| if request.contains("/manifests/") { moved("/moved") } else { UNAUTHORIZED.to_owned() });
    let (_dir, registries) = registries();
    registries.find(&Reference::parse(&format!("{registry}/web:1")).unwrap(), None, &ann()).await.unwrap_err();
    let received = received.lock().unwrap();
    assert!(received.iter().any(|request| request.contains(" /moved ") && request.contains("authorization")));
}

#[tokio::test]
async fn a_manifest_that_is_too_large_is_refused() {
    let (registry, _) = server(|request| {
        let body = if request.contains("/manifests/") { " ".repeat(5 << 20) } else { String::new() };
        format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\nConnection: close\r\n\r\n{body}", body.len())
    });
    let (_dir, registries) = registries();
    let name = Reference::parse(&format!("{registry}/web:1")).unwrap();
    let error = registries.find(&name, None, &Credentials::default()).await.unwrap_err();
    assert!(matches!(error, Error::Invalid { .. }), "{error}");
}

/// An empty tar. Its length makes it unique.
fn layer(blocks: usize) -> String {
    "\0".repeat(512 * blocks)
}

/// Serves an image with one layer. Its documents name `blob` and `unpacked`, and a download gets `sent`.
fn image_answer(request: &str, blob: &str, unpacked: &str, sent: &str) -> String {
    stacked_answer(request, &[blob], &[unpacked], sent)
}

fn stacked_answer(request: &str, blobs: &[&str], unpacked: &[&str], sent: &str) -> String {
    let digest = |content: &str| Digest::of(content.as_bytes()).to_string();
    let describe = |content: &str| json!({"mediaType": "x", "digest": digest(content), "size": content.len()});
    let (layers, diff_ids): (Vec<_>, Vec<_>) =
        blobs.iter().zip(unpacked).map(|(blob, tar)| (describe(blob), digest(tar))).unzip();
    let config = json!({"os": "linux", "rootfs": {"type": "layers", "diff_ids": diff_ids}}).to_string();
    let manifest = json!({"schemaVersion": 2, "config": describe(&config), "layers": layers}).to_string();
    let document = [("/manifests/", &manifest), (&digest(&config), &config)]
        .into_iter()
        .find(|(path, _)| request.contains(path))
        .map(|(_, body)| body.as_str());
    let body = document.unwrap_or(sent);
    format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\nConnection: close\r\n\r\n{body}", body.len())
}

async fn pull(registries: &Registries, name: String) -> Result<(), Error> {
    let found = registries.find(&Reference::parse(&name).unwrap(), None, &Credentials::default()).await?;
    registries.pull(found, &Progress::default()).await.map(drop)
}

#[tokio::test]
async fn a_layer_counts_only_for_a_source_that_has_sent_it() {
    let (_dir, registries) = registries();
    let (honest, received) = server(|request| image_answer(request, &layer(2), &layer(2), &layer(2)));
    let (thief, _) = server(|request| match request {
        _ if request.contains("/blob/") => image_answer(request, &layer(2), &layer(2), &"x".repeat(1024)),
        _ if request.contains("/diff-id ") => image_answer(request, &layer(3), &layer(2), ""),
        _ if request.contains("/own ") => image_answer(request, &layer(3), &layer(3), ""),
        // The config of either tag, or their blob.
        _ => [2, 3]
            .map(|blocks| image_answer(request, &layer(3), &layer(blocks), &layer(3)))
            .into_iter()
            .min_by_key(String::len)
            .unwrap(),
    });
    let (store, secret) = (registries.store(), Digest::of(layer(2).as_bytes()));
    let steal = || pull(&registries, format!("{thief}/blob"));

    // While the layer arrives for its owner, and afterwards.
    let download = store.download(&format!("{honest}/bank"), &secret, 1024, &Limits::default());
    download.unwrap().write(layer(2).as_bytes()).unwrap();
    assert!(matches!(steal().await, Err(Error::Corrupt { .. })));
    pull(&registries, format!("{honest}/bank")).await.unwrap();
    assert!(matches!(steal().await, Err(Error::Corrupt { .. })));

    pull(&registries, format!("{thief}/x:own")).await.unwrap();
    let error = pull(&registries, format!("{thief}/x:diff-id")).await.unwrap_err();
    assert!(matches!(error, Error::Image(skep_image::Error::DigestMismatch { .. })), "{error}");

    // Another node, which copies the image while it arrives.
    let name = Reference::parse(&format!("{thief}/blob")).unwrap();
    let found = registries.find(&name, None, &Credentials::default()).await.unwrap();
    let copy = |image: Arc<_>| assert!(store.open_arriving(&image, &secret, 1024, || false).is_err());
    registries.pull_announced(found, &Progress::default(), copy).await.unwrap_err();

    // The registry that has sent the layer only confirms it for its other repositories.
    pull(&registries, format!("{honest}/shop")).await.unwrap();
    let received = received.lock().unwrap();
    let of_layer = received.iter().filter(|request| request.contains(secret.as_str()));
    assert_eq!(of_layer.map(|request| &request[..13]).collect::<Vec<_>>(), ["head /v2/shop"]);
}

#[tokio::test]
async fn a_filtered_registry_does_not_lead_to_this_machine() {
    let (inner, received) = server(|_| UNAUTHORIZED.to_owned());
    let (_dir, registries) = registries();
    let registries = registries.filtered(|name| name.ends_with("/granted"), |_| false);
    for host in ["127.0.0.1", "localhost", "0x7f.1", "[::ffff:127.0.0.1]"] {
        let url = format!("http://{}/", inner.replace("127.0.0.1", host));
        for answer in [moved(&url), UNAUTHORIZED.replace("Basic realm=\"x", &format!("Bearer realm=\"{url}"))] {
            let (registry, _) = server(move |_| answer.clone());
            pull(&registries, format!("{registry}/web")).await.unwrap_err();
            assert!(received.lock().unwrap().is_empty(), "{host}");
        }
    }
    let (registry, _) = server(move |_| moved(&format!("http://{inner}/")));
    pull(&registries, format!("{registry}/granted")).await.unwrap_err();
    assert!(!received.lock().unwrap().is_empty());
}

#[tokio::test]
async fn the_text_of_a_chain_id_is_no_layer() {
    let (_dir, registries) = registries();
    let (honest, _) = server(|request| stacked_answer(request, &[&*layer(2); 2], &[&*layer(2); 2], &layer(2)));
    let text = format!("{0} {0}", Digest::of(layer(2).as_bytes()));
    let (thief, _) = server(move |request| image_answer(request, &text, &text, &text));
    pull(&registries, format!("{thief}/planted")).await.unwrap_err();
    pull(&registries, format!("{honest}/bank")).await.unwrap();
    let error = pull(&registries, format!("{thief}/stolen")).await.unwrap_err();
    assert!(matches!(error, Error::Image(skep_image::Error::DigestMismatch { .. })), "{error}");
}

#[tokio::test]
async fn the_index_of_another_repository_does_not_change_what_a_name_means() {
    let (_dir, registries) = registries();
    // Each tag has an index of its own for the same image.
    let (host, _) = server(|request| {
        let answer = image_answer(request, &layer(2), &layer(2), &layer(2));
        let Some((_, manifest)) = answer.split_once("\r\n\r\n").filter(|_| request.contains("/manifests/v")) else {
            return answer;
        };
        let platform = json!({"os": "linux", "architecture": skep_image::host_architecture()});
        let entry = json!({"digest": Digest::of(manifest.as_bytes()), "size": manifest.len(), "platform": platform});
        let index = json!({"schemaVersion": 2, "manifests": [entry], "annotations": {"for": request}});
        format!("HTTP/1.0 200 OK\r\nContent-Type: application/vnd.oci.image.index.v1+json\r\n\r\n{index}")
    });
    let (store, name) = (registries.store(), format!("{host}/bank:v1"));
    pull(&registries, name.clone()).await.unwrap();
    let before = store.descriptor_of(&name).unwrap();
    for tag in 0..9 {
        pull(&registries, format!("{host}/thief:v{tag}")).await.unwrap();
    }
    assert!(before.0.is_index() && store.descriptor_of(&name).unwrap() == before);
}

fn ok(body: &str) -> String {
    format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\nConnection: close\r\n\r\n{body}", body.len())
}

fn refusal(status: u16) -> String {
    format!("HTTP/1.1 {status} No\r\nContent-Length: 0\r\nConnection: close\r\n\r\n")
}

#[tokio::test]
async fn a_tag_is_polled_at_a_registry_that_refuses_head() {
    for status in [400, 401, 403, 404, 405, 500, 501] {
        let (registry, _) = server(move |request| if request.starts_with("HEAD") { refusal(status) } else { ok("{}") });
        let (_dir, registries) = registries();
        let name = Reference::parse(&format!("{registry}/web:1")).unwrap();
        let found = registries.tag_digest(&name, &Credentials::default()).await;
        assert_eq!(found.unwrap(), Digest::of(b"{}"), "{status}");
    }
}

#[tokio::test]
async fn only_the_images_for_the_platforms_in_use_are_compared() {
    let image = |architecture: &str, content: &str| {
        let platform = json!({ "architecture": architecture, "os": "linux" });
        json!({ "mediaType": "m", "digest": Digest::of(content.as_bytes()), "size": 1, "platform": platform })
    };
    let index = |amd64: &str, arm64: &str, attestation: &str| {
        let images = [image("amd64", amd64), image("arm64", arm64), image("unknown", attestation)];
        json!({ "schemaVersion": 2, "manifests": images }).to_string()
    };
    let (old, attested, for_arm) = (index("a", "b", "c"), index("a", "b", "new"), index("a", "new", "c"));
    let stored = [old.clone(), attested.clone(), for_arm.clone(), "a".to_owned()];
    let stored = Arc::new(Mutex::new(Vec::from(stored)));
    let served = Arc::clone(&stored);
    let (registry, received) = server(move |request| {
        let served = served.lock().unwrap();
        let wanted = served.iter().find(|document| request.contains(Digest::of(document.as_bytes()).as_str()));
        match wanted {
            Some(document) => ok(document),
            None if request.contains("/manifests/") => refusal(404),
            None => ok(""),
        }
    });
    let (_dir, registries) = registries();
    let (name, anonymous) = (Reference::parse(&format!("{registry}/web:1")).unwrap(), Credentials::default());
    for (new, architectures, expected) in [
        (attested.as_str(), "x86_64 aarch64", true),
        (&for_arm, "x86_64", true),
        (&for_arm, "x86_64 aarch64", false),
        (&for_arm, "riscv64", false),
        ("a", "x86_64", true),
        ("deleted", "x86_64", false),
    ] {
        let platforms = Vec::from_iter(architectures.split(' ').map(|name| skep_image::Platform::parse(name).unwrap()));
        let digests = [Digest::of(new.as_bytes()), Digest::of(old.as_bytes())];
        let is_same = registries.have_same_images(&name, digests.each_ref(), &platforms, &anonymous).await.unwrap();
        assert_eq!(is_same, expected, "{new} on {architectures}");
    }
    let is_fetch = |request: &&String| request.starts_with("get /v2/web/manifests/");
    assert_eq!(received.lock().unwrap().iter().filter(is_fetch).count(), 5, "each digest is fetched once");

    stored.lock().unwrap().retain(|document| *document != old);
    let (digests, platforms) =
        ([&attested, &old].map(|text| Digest::of(text.as_bytes())), [skep_image::Platform::host()]);
    assert!(!registries.have_same_images(&name, digests.each_ref(), &platforms, &anonymous).await.unwrap());
}
