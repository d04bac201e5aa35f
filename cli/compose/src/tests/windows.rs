//! Projects on Windows: its paths stay on this machine, and those of nodes and containers keep their slashes.

use serde_json::json;

use super::{Example, spec};

const FILES: &str = "\n#--- .env\nPORT=80\r\nTOKEN=\"a b\"\r\n\n#--- site/css/a.css\nb {}";

fn example(volumes: &str) -> Example {
    let service = format!("image: i, environment: ['A=$PORT,$TOKEN,'], volumes: [{volumes}]");
    Example::new(&format!("services: {{ a: {{ {service} }} }}\r{FILES}"))
}

#[test]
fn files_travel_and_paths_of_nodes_get_no_drive() {
    let converted = example(r"'.\site:/www/:ro', /srv//data:/data").convert().unwrap();
    let container = &spec(&converted, "a")["TaskTemplate"]["ContainerSpec"];
    assert_eq!(container["Env"], json!(["A=80,a b,"]));
    assert_eq!(
        container["Configs"][0]["File"],
        json!({ "Name": "/www/css/a.css", "UID": "0", "GID": "0", "Mode": 0o555 })
    );
    assert!(container["Configs"][0]["ConfigName"].as_str().unwrap().starts_with("shop_a.css-"));
    assert_eq!(converted.document.notes.iter().filter(|note| note.starts_with("Windows: ")).count(), 1);
    let mounts = &container["Mounts"];
    assert_eq!([&mounts[0]["Target"], &mounts[1]["Source"], &mounts[1]["Target"]], ["/www", "/srv/data", "/data"]);
}

#[test]
fn a_source_that_does_not_travel_is_refused() {
    for volumes in ["./data:/data", "./site:/www", "~/data:/data", r"'C:\no\data:/data'", "'C:/no/data:/data:rw'"] {
        let error = example(volumes).error();
        assert!(error.contains("is a Windows path"), "{volumes}: {error}");
    }
}
