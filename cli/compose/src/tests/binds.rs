//! Which bind mounts travel with the stack, and which sources are created.

use serde_json::{Value, json};

use super::{Example, set_mode, spec};

const FILES: &str = "\n#--- app.conf\nport=80\n#--- empty\n#--- site/index.html\nhello\n#--- site/css/a.css\nb {}";

fn example(volumes: &str) -> Example {
    Example::new(&format!("services: {{ a: {{ image: i, volumes: [{volumes}] }} }}{FILES}"))
}

fn container(example: &Example) -> (Value, String) {
    let converted = example.convert().unwrap();
    (spec(&converted, "a")["TaskTemplate"]["ContainerSpec"].take(), converted.document.notes.join("\n"))
}

#[test]
fn a_small_file_travels_as_one_config_whose_name_is_the_same_in_each_copy_of_the_project() {
    let documents = [(); 2].map(|()| example("./app.conf:/etc/app.conf, ./app.conf:/copy:ro").convert().unwrap());
    assert_eq!(documents[0].document, documents[1].document);
    let ([config], container) =
        (&documents[0].document.configs[..], &spec(&documents[0], "a")["TaskTemplate"]["ContainerSpec"])
    else {
        panic!("not one config")
    };
    assert!(config.name.as_ref().unwrap().starts_with("shop_app.conf-"));
    let file = json!({ "Name": "/etc/app.conf", "UID": "0", "GID": "0", "Mode": 0o444 });
    assert_eq!(container["Configs"][0], json!({ "ConfigName": config.name, "File": file }));
    assert_eq!((config.data.as_deref(), &container["Mounts"]), (Some("cG9ydD04MA=="), &Value::Null));
    assert_eq!(
        documents[0].document.notes,
        ["services.a.volumes: ./app.conf travels with the stack as a config, and is read-only"]
    );
}

#[test]
fn a_read_only_directory_travels_with_the_permissions_of_its_files() {
    let example = example("./site:/www:ro");
    set_mode(&example.path().join("site/index.html"), 0o775);
    set_mode(&example.path().join("site/css"), 0o700);
    let (container, _) = container(&example);
    assert_eq!((&container["Mounts"][0]["Type"], &container["Mounts"][0]["Target"]), (&json!("tmpfs"), &json!("/www")));
    let file =
        |kind: &str| [&container[kind][0]["File"]["Name"], &container[kind][0]["File"]["Mode"]].map(Value::clone);
    assert_eq!(file("Configs"), [json!("/www/index.html"), json!(0o555)]);
    assert_eq!(file("Secrets"), [json!("/www/css/a.css"), json!(0o440)]);
}

#[test]
fn other_sources_are_paths_of_the_node_and_only_directories_for_data_are_created() {
    for (volumes, is_created, note) in [
        ("./data:/data", true, "./data is a directory of the task's node, and starts empty"),
        ("./data:/a:ro, ./data:/b", true, "starts empty"),
        ("/srv/data:/data", true, "/srv/data is a directory of the task's node, and starts empty"),
        ("{ type: bind, source: /etc/x, target: /x, bind: { create_host_path: true } }", true, "starts empty"),
        ("{ type: bind, source: /srv/data, target: /data }", false, ""),
        ("/srv/data:/data:ro", false, ""),
        ("/srv/app.conf:/app.conf", false, ""),
        ("/var/run/docker.sock:/var/run/docker.sock", false, ""),
        ("./site:/www", false, "./site stays on this machine, because a service can write to it"),
        ("./site:/www:ro, ./site/css:/css", false, "./site stays on this machine, because a service can write to it"),
        ("./site/index.html:/index.html:ro, ./site:/www", false, "./site/index.html stays on this machine"),
        ("./app.conf:/app.conf:rw", false, "./app.conf stays on this machine, because a service can write to it"),
        ("./app.conf:/a:ro, ./app.conf:/b:rw", false, "./app.conf stays on this machine"),
        ("{ type: bind, source: ./app.conf, target: /a, read_only: false }", false, "./app.conf stays on this machine"),
        ("./empty:/state", false, "./empty stays on this machine"),
        ("./large:/large:ro", false, "it is too large"),
        ("./site:/www:ro", false, "links, sockets"),
    ] {
        let example = example(volumes);
        std::fs::write(example.path().join("large"), vec![b'x'; 600 << 10]).unwrap();
        std::os::unix::fs::symlink("/etc/passwd", example.path().join("site/link")).unwrap();
        let (container, notes) = container(&example);
        let mount = &container["Mounts"][0];
        assert_eq!((&mount["Type"], &container["Configs"]), (&json!("bind"), &Value::Null), "{volumes}");
        assert_eq!(mount["BindOptions"]["CreateMountpoint"] == true, is_created, "{volumes}");
        assert!(notes.contains(note) && notes.is_empty() == note.is_empty(), "{volumes}: {notes}");
    }
}

#[test]
fn a_missing_file_is_refused() {
    for source in ["./nginx.conf:/etc/nginx.conf", "./Caddyfile:/Caddyfile", "./certs:/certs:ro"] {
        let expected = format!("services.a.volumes: {} does not exist\nHint: ", source.split(':').next().unwrap());
        let error = example(source).error();
        assert!(error.starts_with(&expected), "{error}");
    }
}
