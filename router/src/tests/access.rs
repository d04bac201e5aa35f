//! The protections of routes, and TLS.

use std::sync::Arc;

use anyhow::{Context, Result};
use base64::prelude::{BASE64_STANDARD, Engine};
use rustls::version::{TLS12, TLS13};
use rustls::{ClientConfig, HandshakeKind, RootCertStore};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use super::rig::{ManualTask, OK, Rig, config, get, has, head, mirror, site};
use crate::tls_provider::ring;
use crate::{Challenge, Confidential, ForwardAuth, KeyPair, Site, site_of_port};

fn login(credentials: &str) -> String {
    format!("Authorization: Basic {}\r\n", BASE64_STANDARD.encode(credentials))
}

#[tokio::test]
async fn no_spelling_of_a_protected_path_reaches_the_open_route() -> Result<()> {
    let task = [mirror("web").await?.0];
    let closed = Site { allow_from: Some(vec!["10.0.0.0/8".parse()?]), ..site("a/admin", &task) };
    let allowed = Site { allow_from: Some(vec!["127.0.0.0/8".parse()?]), ..site("a/near", &task) };
    let rig =
        Rig::new(config([site("a", &task), closed, allowed, site("a/admin/public", &task), site("open", &task)]))?;
    for (paths, status) in [
        ("admin admin/ ./admin public/../admin x/%2e%2e/admin %61dmin admin/public/..", "403"),
        (r"ADMIN admin;x admin%2Fx %2Fadmin \admin x/..;/admin x/..%2Fadmin x\..\admin %2561dmin", "400"),
        ("/admin admin#x admin. admin%20 ;/admin admin%3F admin%2Fpublic admin/public/..%2Fx admin%2F..%2Fx", "400"),
        ("administrator x/admin a%2Fb admin/public/a%2Fb near", "200"),
        (";%2fa/admin/x ;%5ca/admin ;%252fa/admin /host/admin ad%09min adm%C4%B1n %EF%BD%81dmin", "400"),
        ("x/.%09./admin x/%c0%ae%c0%ae/admin x/%25u002e./admin x%25252f..%25252fadmin admin//public", "400"),
        ("admin;jsessionid=1 ;jsessionid=1/admin admin/public/..;jsessionid=1", "400"),
        (";jsessionid=1.n1 a;jsessionid=1 cart;a=b/x @scope%2fname api/v4/projects/a%2Fadmin x/v1...v2", "200"),
        (" .well-known/x admin.css a%20b %C3%BCber %E6%97%A5 100%25 x//y x/%5B...slug%5D.js x/wait...", "200"),
    ] {
        for path in paths.split(' ') {
            assert_eq!(&rig.ask(get(&format!("a/{path}"), "")).await?[9..12], status, "{path}");
        }
    }
    has(&rig.ask(get("a/x/admin", "SCRIPT_NAME: /evil\r\nX-Original-URI: /evil\r\n")).await?, "web: |!evil");
    has(&rig.ask(get("open/;%2fa/..;//b", "")).await?, "web: GET /;%2fa/..;//b ");
    Ok(())
}

#[tokio::test]
async fn only_the_protected_port_of_another_service_makes_a_path_ambiguous() -> Result<()> {
    let (task, allow_from) = ([mirror("web").await?.0], Some(vec!["127.0.0.0/8".parse()?]));
    let protected = |route| Site { allow_from: allow_from.clone(), ..site(route, &task) };
    for (service, expected) in [("0", "1.1 200"), ("1", "1.1 400")] {
        let mut config = config([protected("a")]);
        config.sites.insert(site_of_port(service, 9001), protected("a/console"));
        let rig = Rig::new(config)?;
        has(&rig.ask(get("a/%E2%82%AC", "")).await?, expected);
    }
    Ok(())
}

#[tokio::test]
async fn passwords_are_checked_and_guessing_delays_no_other_request() -> Result<()> {
    let task = [mirror("web").await?.0];
    let users = |hash: String| {
        let users = [("slow".into(), Confidential(hash.replace("$04$", "$13$"))), ("ann".into(), Confidential(hash))];
        config([
            Site { basic_auth: Some(users.into()), ..site("a", &task) },
            Site { basic_auth: Some([].into()), ..site("b", &task) },
        ])
    };
    let rig = Rig::new(users(bcrypt::hash("old", 4).map_err(anyhow::Error::msg)?))?;
    has(&rig.ask(get("a", &login("ann:old"))).await?, "x-forwarded-user: ann|!authorization");
    rig.server.configure(users(bcrypt::hash("n:ew", 4).map_err(anyhow::Error::msg)?), &[]);
    has(&rig.ask(get("a", &login("ann:n:ew"))).await?, "web: ");
    for (host, headers) in
        [("a", String::new()), ("a", login("ann:old")), ("a", login("bob:n:ew")), ("b", login("ann:n:ew"))]
    {
        has(&rig.ask(get(host, &headers)).await?, "1.1 401|www-authenticate: Basic");
    }
    // These checks would take minutes.
    let _guesses = futures::future::try_join_all((0..300).map(|_| rig.send(get("a", &login("slow:x"))))).await?;
    has(&rig.ask(get("a", &login("ann:n:ew"))).await?, "web: ");
    Ok(())
}

#[tokio::test]
async fn another_service_admits_requests_and_only_it_names_the_user() -> Result<()> {
    let (task, guard) = ([mirror("web").await?.0], ManualTask::new().await?);
    let headers = vec!["remote-user".into(), "remote-groups".into()];
    let forward_auth = Some(ForwardAuth { site: "1".into(), path: "/verify?x".into(), headers });
    let guarded = Site { forward_auth, strip_prefix: true, ..site("a/app", &task) };
    let rig = Rig::new(config([guarded.clone(), site("guard", &[guard.address])]))?;
    let forged =
        "Remote_User: evil\r\nRemote-Groups: evil\r\nX-Forwarded-Uri: evil\r\nCookie: c\r\nContent-Length: 4\r\n";
    let request = head("POST", "a/app/x/../y?q", forged) + "body";
    for (verdict, expected) in [
        ("204 OK\r\nRemote-User: ann\r\nOther: evil", "web: POST /y?q |remote-user: ann|body|!evil"),
        ("204 OK\r\nSet-Cookie: a=1\r\nSet-Cookie: b=2", "web: |cookie: a=1\r\nset-cookie: b=2|control: private"),
        ("302 Found\r\nLocation: /login", "1.1 302|location: /login"),
        ("nonsense", "1.1 502"),
    ] {
        let mut client = rig.send(&request).await?;
        let mut asked = guard.accept().await?;
        has(&asked.message().await?, "GET /verify?x |uri: /app/y?q|method: POST|-host: a|cookie: c|!evil|!body");
        asked.send(format!("HTTP/1.1 {verdict}\r\nConnection: close\r\nContent-Length: 0\r\n\r\n")).await?;
        has(&client.message().await?, expected);
    }
    has(&rig.ask(get("a/app/public/..;/y", "")).await?, "1.1 400");
    rig.server.configure(config([guarded]), &[]);
    has(&rig.ask(&request).await?, "1.1 503");
    Ok(())
}

#[tokio::test]
async fn the_name_in_the_handshake_chooses_the_certificate_and_the_host_the_route() -> Result<()> {
    let (task, mut roots) = ([mirror("web").await?.0], RootCertStore::empty());
    let mut routes = config([site("a.test", &task), Site { allow_from: Some(vec![]), ..site("closed", &task) }]);
    let mut all = routes.clone();
    for name in ["a.test", "*.a.test"] {
        let (key, mut params) = (rcgen::KeyPair::generate()?, rcgen::CertificateParams::new([name.to_owned()])?);
        params.distinguished_name.push(rcgen::DnType::CommonName, name);
        let certificate = params.self_signed(&key)?;
        all.certificates.insert(name.into(), KeyPair { pem: Confidential(certificate.pem() + &key.serialize_pem()) });
        roots.add(certificate.into())?;
    }
    let rig = Rig::new(all)?;
    routes.certificates.insert("a.test".into(), KeyPair::default());
    assert_eq!(rig.server.configure(routes, &["*.a.test".into()]), ["a.test"]);
    for version in [&TLS12, &TLS13] {
        let client = ClientConfig::builder_with_provider(ring().into()).with_protocol_versions(&[version])?;
        let client = client.with_root_certificates(roots.clone());
        let connector = TlsConnector::from(Arc::new(client.with_no_client_auth()));
        for (name, host, expected, kind) in [
            ("a.test", "closed", "1.1 403", HandshakeKind::Full),
            ("a.test", "unknown", "1.1 404", HandshakeKind::Resumed),
            ("x.a.test", "a.test", "proto: https", HandshakeKind::Full),
        ] {
            let (mut stream, mut answer) =
                (connector.connect(name.try_into()?, TcpStream::connect(rig.https).await?).await?, String::new());
            stream.write_all(get(host, "Connection: close\r\n").as_bytes()).await?;
            stream.read_to_string(&mut answer).await?;
            has(&answer, expected);
            assert_eq!(stream.get_ref().1.handshake_kind(), Some(kind));
        }
    }
    Ok(())
}

#[tokio::test]
async fn only_a_ca_gets_the_certificate_of_a_challenge() -> Result<()> {
    let mut config = config([]);
    config.challenges.insert("a.test".into(), Challenge { token: "t".into(), key_authorization: "t.key".into() });
    let (rig, proof) = (Rig::new(config)?, ring::digest::digest(&ring::digest::SHA256, b"t.key"));
    for (protocol, expected) in [("acme-tls/1", proof.as_ref()), ("h2", b"unknown.invalid")] {
        // TLS 1.2 sends the certificate unencrypted.
        let client = ClientConfig::builder_with_provider(ring().into()).with_protocol_versions(&[&TLS12])?;
        let mut client = client.with_root_certificates(RootCertStore::empty()).with_no_client_auth();
        client.alpn_protocols = vec![protocol.into()];
        let (mut hello, mut answer) = (Vec::new(), Vec::new());
        rustls::ClientConnection::new(client.into(), "a.test".try_into()?)?.write_tls(&mut hello)?;
        let mut stream = TcpStream::connect(rig.https).await?;
        stream.write_all(&hello).await?;
        stream.shutdown().await?;
        stream.read_to_end(&mut answer).await?;
        answer.windows(expected.len()).find(|part| *part == expected).context(protocol)?;
    }
    Ok(())
}

#[tokio::test]
async fn a_task_with_tls_gets_each_host_name_in_its_handshake() -> Result<()> {
    let (key, listener) = (rcgen::KeyPair::generate()?, tokio::net::TcpListener::bind("127.0.0.1:0").await?);
    let certificate = rcgen::CertificateParams::new(["other".to_owned()])?.self_signed(&key)?;
    let key = rustls::pki_types::PrivateKeyDer::Pkcs8(key.serialize_der().into());
    let server = rustls::ServerConfig::builder_with_provider(ring().into()).with_safe_default_protocol_versions()?;
    let server = server.with_no_client_auth().with_single_cert(vec![certificate.into()], key)?;
    let (acceptor, task) = (tokio_rustls::TlsAcceptor::from(Arc::new(server)), listener.local_addr()?);
    let rig = Rig::new(config([Site { tls_tasks: [task.to_string()].into(), ..site("*.test", &[task]) }]))?;
    let mut idle = Vec::new();
    // The last response ends with its connection, and without the end of TLS.
    for (host, response) in [("a.test", OK), ("b.test", "HTTP/1.0 200 OK\r\n\r\nok")] {
        let mut client = rig.send(get(&format!("{host}:80"), "")).await?;
        let accepted = tokio::time::timeout(skep_net_testkit::DEADLINE, listener.accept()).await??;
        let mut served = acceptor.accept(accepted.0).await?;
        assert_eq!(served.get_ref().1.server_name(), Some(host));
        assert!(served.read(&mut [0; 1000]).await? > 0);
        served.write_all(response.as_bytes()).await?;
        idle.extend((response == OK).then_some(served));
        has(&client.message().await?, "1.1 200|ok");
    }
    Ok(())
}

#[tokio::test]
async fn a_preflight_needs_no_password_and_reveals_only_its_answer() -> Result<()> {
    const PREFLIGHT: &str = "Origin: https://app.test\r\nAccess-Control-Request-Method: PUT\r\n";
    let task = ManualTask::new().await?;
    let rig = Rig::new(config([Site { basic_auth: Some([].into()), ..site("a", &[task.address]) }]))?;
    for request in [head("OPTIONS", "a", ""), get("a", PREFLIGHT)] {
        has(&rig.ask(request).await?, "1.1 401");
    }
    let headers = format!("{PREFLIGHT}X-Forwarded-User: root\r\nX-HTTP-Method-Override: DELETE\r\n");
    let mut client = rig.send(head("OPTIONS", "a/items?delete=1", &headers)).await?;
    let mut wire = task.accept().await?;
    has(&wire.message().await?, "OPTIONS /items HTTP|origin: https://app.test|request-method: PUT|!root|!DELETE");
    wire.send("HTTP/1.1 200 OK\r\nAccess-Control-Allow-Origin: *\r\nSet-Cookie: a\r\nContent-Length: 6\r\n\r\nsecret")
        .await?;
    has(&client.message().await?, "1.1 200|access-control-allow-origin: *|!cookie|!secret");
    assert!(!rig.server.traffic().take_services().contains_key("0"), "anonymous requests are no load of the service");
    Ok(())
}

#[tokio::test]
async fn a_redirect_keeps_the_prefix_of_its_route() -> Result<()> {
    let rig = Rig::new(config([Site { redirects: vec!["tool.test".into()], ..site("site.test/tool", &[]) }]))?;
    for (from, to) in [("", "/tool/"), ("a?b", "/tool/a?b"), ("tool/a", "/tool/a"), ("tools", "/tool/tools")] {
        has(&rig.ask(get(&format!("tool.test/{from}"), "")).await?, &format!("location: http://site.test{to}\r"));
    }
    Ok(())
}
