//! Serves the API of an in-memory node on a unix socket, with a client that returns raw responses.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]
#![allow(dead_code, reason = "each user of this module needs another part of it")]

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use serde_json::{Value, json};
use skep_api::serve;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};

use crate::api_fake::{self, Mount};

pub(crate) const DEADLINE: Duration = Duration::from_secs(20);

pub(crate) struct Server {
    pub(crate) path: PathBuf,
    pub(crate) fake: Arc<api_fake::Fake>,
    pub(crate) serving: tokio::task::JoinHandle<()>,
    _dir: tempfile::TempDir,
}

pub(crate) struct Answer {
    pub(crate) status: u16,
    pub(crate) head: String,
    pub(crate) body: Vec<u8>,
}

impl Answer {
    pub(crate) fn json(&self) -> Value {
        serde_json::from_slice(&self.body)
            .unwrap_or_else(|error| panic!("{error}: {}", String::from_utf8_lossy(&self.body)))
    }

    pub(crate) fn message(&self) -> String {
        self.json()["message"].as_str().expect("an error has a message").to_owned()
    }
}

impl Server {
    pub(crate) fn start(mounts: &[Mount]) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("api.sock");
        let listener = UnixListener::bind(&path).unwrap();
        let (api, fake) = api_fake::api(mounts);
        let serving = tokio::spawn(serve(api, listener, |_, _| skep_api::ClientOrigin::User("ann".to_owned())));
        Self { path, fake, serving, _dir: dir }
    }

    pub(crate) async fn send(&self, raw: Vec<u8>) -> Answer {
        let exchange = async {
            let mut stream = UnixStream::connect(&self.path).await.unwrap();
            let (mut read, mut write) = stream.split();
            let mut answer = Vec::new();
            // Read and write at the same time: the server may respond before the request is complete.
            let (_, read) = tokio::join!(write.write_all(&raw), read.read_to_end(&mut answer));
            read.unwrap();
            answer
        };
        let answer = tokio::time::timeout(DEADLINE, exchange).await.expect("no answer in time");
        let end = answer.windows(4).position(|window| window == b"\r\n\r\n").expect("no head");
        let head = String::from_utf8_lossy(&answer[..end]).to_ascii_lowercase();
        let status = head.split(' ').nth(1).and_then(|status| status.parse().ok()).expect("no status");
        Answer { status, head, body: answer[end + 4..].to_vec() }
    }

    /// Sends an HTTP/1.0 request, so that the response is not chunked and ends with the connection.
    pub(crate) async fn call(&self, method: &str, path: &str, body: Option<Value>) -> Answer {
        let body = body.map(|body| body.to_string().into_bytes()).unwrap_or_default();
        let head = format!(
            "{method} {path} HTTP/1.0\r\nHost: skep\r\nContent-Type: application/json\r\nContent-Length: {}\r\n\r\n",
            body.len()
        );
        self.send([head.into_bytes(), body].concat()).await
    }

    pub(crate) async fn get(&self, path: &str) -> Answer {
        self.call("GET", path, None).await
    }

    pub(crate) async fn init(&self) -> String {
        let body = json!({ "ListenAddr": "0.0.0.0:2377", "Availability": "active", "Spec": {} });
        let answer = self.call("POST", "/swarm/init", Some(body)).await;
        assert_eq!(answer.status, 200);
        answer.json().as_str().unwrap().to_owned()
    }

    pub(crate) async fn service(&self, name: &str, replicas: u64) -> String {
        let answer = self.call("POST", "/v1.41/services/create", Some(service(name, replicas))).await;
        assert_eq!(answer.status, 201, "{}", String::from_utf8_lossy(&answer.body));
        answer.json()["ID"].as_str().unwrap().to_owned()
    }
}

pub(crate) fn service(name: &str, replicas: u64) -> Value {
    json!({
        "Name": name, "Labels": { "tier": name },
        "TaskTemplate": { "ContainerSpec": { "Image": "busybox" } },
        "Mode": { "Replicated": { "Replicas": replicas } },
        "EndpointSpec": { "Ports": [{ "TargetPort": 80, "PublishedPort": 8080 }] },
    })
}
