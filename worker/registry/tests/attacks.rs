//! Tests with malicious registries.
#![allow(clippy::unwrap_used)]

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpListener;
use std::sync::{Arc, Mutex};

use skep_image::{Reference, Store};
use skep_registry::{Credentials, Error, Registries, Settings};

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
