//! Which requests reach which task, and in which form.

use anyhow::Result;

use super::rig::{ManualTask, Rig, WEBSOCKET, Wire, config, get, has, head, mirror, site};
use crate::{Challenge, RouterConfig, Site};

#[tokio::test]
async fn requests_are_routed_by_host_and_normalised_path() -> Result<()> {
    let (web, api) = ([mirror("web").await?.0], [mirror("api").await?.0]);
    let mut config = config([
        site("a.test", &web),
        Site { strip_prefix: true, ..site("a.test/api", &api) },
        site("a.test/api/v2", &web),
        site("*.a.test", &api),
        site("own.a.test/only", &web),
        site("empty.test", &[]),
        Site { plain_http: false, redirects: vec!["old.test".into()], ..site("tls.test", &web) },
    ]);
    config.challenges.insert("tls.test".into(), Challenge { token: "t".into(), key_authorization: "t.key".into() });
    let rig = Rig::new(config)?;
    let mut client = rig.send("").await?;
    for (address, expected) in [
        ("A.Test.:8080/x?y=/../%zz", "web: GET /x?y=/../%zz |host: A.Test.:8080|x-forwarded-port: 8080"),
        ("a.test/api", "api: GET / |x-forwarded-prefix: /api"),
        ("a.test/api?q", "api: GET /?q "),
        ("a.test/api/v2/x", "web: GET /api/v2/x |!prefix"),
        ("a.test/api../x", "web: GET /api../x "),
        ("a.test/api/%2e%2E/x", "web: GET /x "),
        ("a.test/../x/../%61pi/./y/.", "api: GET /y/ "),
        ("a.test//api//evil.test", "api: GET /evil.test "),
        ("a.test/api/a%2Fb%2f%20//c", "api: GET /a%2Fb%2f%20//c "),
        ("a.test/api%2Fx", "web: GET /api%2Fx "),
        ("a.test/api/<é>?q=up{job=\"a\"}#", "api: GET /%3C%C3%A9%3E?q=up{job=%22a%22}%23 "),
        ("x.a.test", "api: "),
        ("x.y.a.test", "1.1 404"),
        ("own.a.test", "1.1 404"),
        ("[::1]:80", "1.1 404|text/plain"),
        ("empty.test", "1.1 503|no ready task"),
        ("tls.test:80/x?y", "1.1 308|location: https://tls.test/x?y\r"),
        ("old.test/x?y", "1.1 308|location: https://tls.test/x?y\r"),
        ("tls.test/.well-known/acme-challenge/t", "1.1 200|\r\n\r\nt.key"),
        ("tls.test/.well-known/acme-challenge/u", "1.1 308"),
        ("a.test/.well-known/acme-challenge/t", "web: "),
    ] {
        client.send(get(address, "")).await?;
        has(&client.message().await?, expected);
    }
    has(&rig.ask("GET http://a.test?q HTTP/1.0\r\n\r\n").await?, "web: GET /?q HTTP/1.1|host: a.test");
    Ok(())
}

#[tokio::test]
async fn smuggled_and_malformed_requests_reach_no_task_and_close_the_connection() -> Result<()> {
    let (task, seen) = mirror("web").await?;
    let rig = Rig::new(config([site("a", &[task])]))?;
    let post = |headers: &str| head("POST", "a", &format!("{headers}\r\n")) + "0\r\n\r\n";
    let chunks = |body: &str| head("POST", "a", "Transfer-Encoding: chunked\r\n") + body + "0\r\n\r\n";
    for (request, status) in [
        (post("Content-Length: 5\r\nTransfer-Encoding: chunked"), 400),
        (post("Transfer-Encoding: chunked\r\nContent-Length: 5"), 400),
        (post("Content-Length: 5\r\nContent-Length: 6"), 400),
        (post("Content-Length: 5\r\nContent-Length: 5"), 400),
        (post("Content-Length: 5, 5"), 400),
        (post("Content-Length: +5"), 400),
        (post("Transfer-Encoding: gzip, chunked"), 400),
        (post("Transfer-Encoding: chunked\r\nTransfer-Encoding: chunked"), 400),
        (post("Transfer-Encoding: xchunked"), 400),
        (post("Transfer-Encoding : chunked"), 400),
        (post("Transfer-Encoding:\r\n chunked"), 400),
        (post("A: b\nTransfer-Encoding: chunked"), 400),
        (post("A: b\rTransfer-Encoding: chunked"), 400),
        (chunks("").replace("1.1", "1.0"), 400),
        (chunks("0x1\r\na\r\n"), 400),
        (chunks("1\r\nabc\r\n"), 400),
        (chunks("1;x\na\r\n"), 400),
        (chunks("1\r\na\n"), 400),
        (chunks("10000000000000001\r\na\r\n"), 400),
        (get("a", "Connection: Upgrade\r\nUpgrade: other\r\n"), 400),
        (head("G\"T", "a", ""), 400),
        (get("a", WEBSOCKET), 400),
        (get("a", "Host: b\r\n"), 400),
        (get("b@a", ""), 400),
        (get("a:99999", ""), 400),
        (get("a/%00", ""), 400),
        (get("a/%%32e", ""), 400),
        ("GET / HTTP/1.1\r\n\r\n".into(), 400),
        ("GET http://a/ HTTP/1.1\r\nHost: b\r\n\r\n".into(), 400),
        ("CONNECT a:80 HTTP/1.1\r\nHost: a:80\r\n\r\n".into(), 405),
        (get("a", &format!("A: {}\r\n", "b".repeat(70_000))), 431),
        (get("a", &"A: b\r\n".repeat(600)), 431),
    ] {
        let answers = rig.send(get("unknown", "") + &request + &get("a/smuggled", "")).await?.rest().await?;
        let statuses: Vec<_> = answers.split("HTTP/1.").skip(1).map(|answer| &answer[2..5]).collect();
        assert_eq!(statuses, ["404", &status.to_string()], "{request:?}");
    }
    assert_eq!(*seen.lock(), [""; 0]);
    Ok(())
}

#[tokio::test]
async fn a_task_sees_no_end_of_a_body_that_turns_out_invalid_or_too_large() -> Result<()> {
    let task = ManualTask::new().await?;
    let rig = Rig::new(config([Site { max_body: Some(4), ..site("a", &[task.address]) }]))?;
    has(&rig.ask(head("PUT", "a", "Content-Length: 5\r\nExpect: 100-continue\r\n")).await?, "1.1 413");
    for (end, expected) in [("z\r\n0\r\n\r\n", "1.1 400"), ("4\r\nbcde\r\n0\r\n\r\n", "1.1 413")] {
        let mut client = rig.send(head("PUT", "a", "Transfer-Encoding: chunked\r\n") + "1\r\na\r\n").await?;
        let mut served = task.answer("").await?;
        client.send(end).await?;
        has(&client.rest().await?, expected);
        has(&served.rest().await?, "!0\r\n|!bcde");
    }
    Ok(())
}

#[tokio::test]
async fn only_trusted_proxies_can_say_who_the_client_is() -> Result<()> {
    let task = [mirror("web").await?.0];
    let sites = config([site("a", &task), Site { plain_http: false, ..site("tls", &task) }]);
    let rig = Rig::new(RouterConfig { trusted_proxies: vec!["127.0.0.2/32".parse()?], ..sites })?;
    let forged = |names: &str| get("a", &names.split(' ').map(|name| format!("{name}: evil\r\n")).collect::<String>());
    let version_1 = "PROXY TCP4 9.9.9.9 1.1.1.1 5 80\r\n".to_owned() + &forged("X-Forwarded-For");
    let version_2 = "\r\n\r\n\0\r\nQUIT\n\x21\x11\0\x0c\x09\x09\x09\x09aaaabbcc".to_owned() + &get("a", "");
    for (from, request, expected) in [
        (1, forged("X-Forwarded-For X-Forwarded-Host X-Forwarded-User Forwarded X-Real-IP"), "!evil|for: 127.0.0.1\r"),
        (2, forged("X_Forwarded_User X-Forwarded_For X.Real.IP Proxy X-Original-URL Transfer_Encoding"), "web: |!evil"),
        (1, get("a", "Connection: X-Real-IP, Host, A\r\nA: evil\r\nTE: evil\r\n"), "!evil|ip: 127.0.0.1|\nhost: a"),
        (1, get("a", "Connection: Content-Length\r\nContent-Length: 1\r\n") + "b", "\r\n\r\nb"),
        (1, get("a", "Trailer: A\r\nTransfer-Encoding: chunked\r\n") + "1\r\nb\r\n0\r\nA: evil\r\n\r\n", "\nb\r|!evil"),
        (1, get("a", "Upgrade: evil\r\n"), "web: |!evil"),
        (2, get("a", "X-Forwarded-For: 6.6.6.6, 9.9.9.9\r\n"), "ip: 9.9.9.9|for: 6.6.6.6, 9.9.9.9, 127.0.0.2\r"),
        (2, get("a", "X-Forwarded-For: 6.6.6.6, unknown\r\n"), "ip: 0.0.0.0"),
        (1, get("tls", "X-Forwarded-Proto: https\r\n"), "1.1 308"),
        (2, get("tls", "X-Forwarded-Proto: https\r\n"), "proto: https|port: 443"),
        (1, version_1.clone(), "1.1 400"),
        (2, version_1, "for: 9.9.9.9\r|!evil"),
        (1, version_2.clone(), "1.1 400"),
        (2, version_2, "for: 9.9.9.9\r"),
    ] {
        has(&Wire::open(from, rig.http, request).await?.message().await?, expected);
    }
    Ok(())
}

#[tokio::test]
async fn tasks_take_turns_unless_a_cookie_names_a_ready_one() -> Result<()> {
    let tasks = [mirror("one").await?.0, mirror("two").await?.0];
    let sticky = |tasks| config([Site { sticky: true, ..site("a", tasks) }]);
    let rig = Rig::new(sticky(&tasks))?;
    let mut answers = [rig.ask(get("a", "")).await?, rig.ask(get("a", "")).await?];
    answers.sort_by_key(|answer| answer.contains("two: "));
    has(&answers.concat(), "one: |two: |HttpOnly");
    let cookie = answers[0].lines().find_map(|line| line.strip_prefix("set-cookie: ")?.split(';').next());
    let request = get("a", &format!("Cookie: x=y; {}\r\n", cookie.unwrap_or_default()));
    for rig in [&rig, &rig, &Rig::new(sticky(&tasks))?] {
        has(&rig.ask(&request).await?, "one: |!set-cookie");
    }
    rig.server.configure(sticky(&tasks[1..]), &[]);
    has(&rig.ask(&request).await?, "two: |set-cookie");
    Ok(())
}
