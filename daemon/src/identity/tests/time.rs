//! Expiry and renewal of certificates, wrong clocks, and the end of a server.

use super::*;

#[tokio::test]
async fn the_error_names_the_expired_certificate_on_either_side() {
    let state = State::new(DAY);
    let manager = Manager::start(Arc::clone(&state)).await;
    let past = shifted(DAY * 3, false);

    let own = manager.node(state.identity(Role::Worker, DAY, &past), Clock::default());
    let error = error_of(&own, &manager).await;
    assert!(error.contains("expired at") && error.contains("clock says"), "{error}");

    // Members accept certificates whose validity has not begun: with a clock that is behind, or from a manager that was
    // ahead.
    let made = state.identity(Role::Worker, DAY, &shifted(DAY * 3, true));
    let early = Identity::new(&made.root_pem, &made.chain_pem, &made.key_pem, &past).unwrap();
    assert_call_succeeds(&manager.node(early, past), &manager).await;

    let made = state.identity(Role::Manager, DAY, &shifted(DAY * 3, true));
    let early = Identity::new(&made.root_pem, &made.chain_pem, &made.key_pem, &Clock::default()).unwrap();
    let early = Manager::start_as(Arc::clone(&state), early, Clock::default(), None).await;
    early.join(&state.tokens().worker, &Clock::default()).await.unwrap();

    // The manager's own certificate has expired.
    let old = state.identity(Role::Manager, DAY, &shifted(DAY * 3, false));
    let expired = Manager::start_as(Arc::clone(&state), old, Clock::default(), None).await;
    let node = expired.node(state.identity(Role::Worker, DAY, &Clock::default()), Clock::default());
    let error = error_of(&node, &expired).await;
    assert!(error.contains("valid until"), "{error}");
    let error = expired.join(&state.tokens().worker, &Clock::default()).await.unwrap_err();
    assert!(matches!(error, JoinError::Clock { .. }), "{error}");

    // Its clock and its certificate can still be read, but only as those of this node.
    let (dialer, old) = (Dialer::new(own), expired.holder.current());
    let clock = dialer.read_clock(&expired.address, Some(&old.subject.node_id)).await.unwrap();
    assert!(clock.certificate_expiry == old.not_after && clock.time > Some(old.not_after), "{clock:?}");
    assert_eq!(dialer.read_clock(&expired.address, Some(NodeId::new("another"))).await, None);
}

#[tokio::test]
async fn a_manager_whose_clock_is_ahead_says_so_to_the_client() {
    let state = State::new(DAY);
    let ahead = shifted(DAY * 3, true);
    // Valid by both clocks, so that only the client's certificate is invalid.
    let made = state.identity(Role::Manager, DAY * 30, &Clock::default());
    let identity = Identity::new(&made.root_pem, &made.chain_pem, &made.key_pem, &ahead).unwrap();
    let manager = Manager::start_as(Arc::clone(&state), identity, ahead, None).await;
    let node = manager.node(state.identity(Role::Worker, DAY, &Clock::default()), Clock::default());
    let error = error_of(&node, &manager).await;
    assert!(error.contains("by the manager's clock it has expired"), "{error}");
}

#[tokio::test]
async fn a_connection_does_not_outlive_its_certificate() {
    let (state, clock) = (State::new(DAY), Clock::default());
    let manager =
        Manager::start_as(Arc::clone(&state), state.identity(Role::Manager, DAY, &clock), clock.clone(), None).await;
    let node = manager.node(state.identity(Role::Worker, HOUR, &Clock::default()), Clock::default());
    let mut client = manager.client(&node);
    let request = report_of(&node);
    client.report(request.clone()).await.unwrap();
    clock.set_source(|| SystemTime::now() + HOUR * 2);
    let status = client.report(request).await.unwrap_err();
    assert_eq!(status.code(), Code::Unauthenticated, "{status:?}");
    assert!(status.message().contains("has expired since it connected"), "{status:?}");
}

/// Each end must close the stream by itself: the other one may be an attacker with a copied key.
#[tokio::test]
async fn a_stream_ends_when_the_other_node_loses_its_rights() {
    #[derive(Debug, Clone, Copy, PartialEq)]
    enum Loss {
        Expiry,
        Rotation,
        Removal,
    }
    for loss in [Loss::Expiry, Loss::Rotation, Loss::Removal] {
        for by_server in [true, false] {
            let (state, clock) = (State::new(DAY), Clock::default());
            // A stopped clock, by which the other certificate has a few seconds left.
            let at = SystemTime::now() + DAY - Duration::from_secs(3);
            let late = Clock::new(move || at);
            let clock_of = |closes: bool| if closes && loss == Loss::Expiry { late.clone() } else { clock.clone() };
            let lifetime = |closes: bool| if closes { DAY * 2 } else { DAY };
            let identity = state.identity(Role::Manager, lifetime(by_server), &clock);
            let manager = Manager::start_as(Arc::clone(&state), identity, clock_of(by_server), None).await;
            let node = manager.node(state.identity(Role::Worker, lifetime(!by_server), &clock), clock_of(!by_server));
            let mut stream = manager.client(&node).session(SessionRequest::default()).await.unwrap().into_inner();
            let (own, other) = if by_server { (&manager.holder, &node) } else { (&node, &manager.holder) };
            match loss {
                Loss::Expiry => {}
                Loss::Rotation => {
                    let new_root = State::new(DAY).issuer();
                    own.replace(Identity::issue(&new_root, &own.current().subject, DAY, &clock).unwrap()).unwrap();
                }
                Loss::Removal => own.set_removed_nodes([other.current().subject.node_id.clone()].into()),
            }
            let ended = async { while let Some(Ok(_)) = stream.next().await {} };
            let ended = tokio::time::timeout(Duration::from_secs(30), ended).await;
            assert!(ended.is_ok(), "{loss:?}, by the server: {by_server}");
        }
    }
}

/// By this node's clock, every new certificate is due for renewal at once.
#[tokio::test]
async fn a_clock_that_is_ahead_does_not_cause_repeated_renewals() {
    let lifetime = Duration::from_secs(600);
    let manager = Manager::start(State::new(lifetime)).await;
    let clock = shifted(lifetime.mul_f64(0.9), true);
    let joined = manager.join(&manager.state.tokens().worker, &clock).await.unwrap();
    let node = manager.node(joined, clock);
    let stop = CancellationToken::new();
    let address = manager.address.clone();
    let renewing = tokio::spawn(renew(node.clone(), move || vec![address.clone()], || None, stop.clone()));
    let first = node.current().chain_pem.clone();
    let mut identity = node.watch();
    wait_until("the first renewal", || node.current().chain_pem != first).await;
    identity.mark_unchanged();
    let again = tokio::time::timeout(Duration::from_secs(2), identity.changed()).await;
    assert!(again.is_err(), "a second renewal within 2 s");
    stop.cancel();
    renewing.await.unwrap();
}

/// A removed node stops its tasks, so a manager without a quorum must not report a removal.
#[tokio::test]
async fn a_node_accepts_its_removal_only_after_a_quorum_has_confirmed_it() {
    let manager = Manager::start(State::new(DAY)).await;
    let clock = Clock::default();
    let joined = manager.join(&manager.state.tokens().worker, &clock).await.unwrap();
    let node_id = joined.subject.node_id.to_string();
    let node = manager.node(joined, clock);
    manager.state.nodes.lock().unwrap().clear();
    *manager.state.reads.lock().unwrap() = false;
    let (address, stop) = (manager.address.clone(), CancellationToken::new());
    let managers = move || vec![address.clone(), "127.0.0.1:1".to_owned()];
    let mut renewing = tokio::spawn(renew(node.clone(), managers, || None, stop.clone()));
    let asked = manager.state.requests.load(Ordering::SeqCst);
    node.renew_now();
    wait_until("the node repeats its request", || manager.state.requests.load(Ordering::SeqCst) > asked + 1).await;
    assert!(
        tokio::time::timeout(Duration::ZERO, &mut renewing).await.is_err(),
        "the node accepted an unconfirmed removal"
    );
    *manager.state.reads.lock().unwrap() = true;
    let reason =
        tokio::time::timeout(DEADLINE, renewing).await.unwrap().unwrap().expect("renewal ended without a reason");
    assert!(reason.contains(&manager.address) && reason.contains(&node_id), "{reason}");
}

/// The node accepts the manager, because its certificate names the old CA, too.
#[tokio::test]
async fn a_node_learns_that_the_root_ca_was_rotated_without_it() {
    let (former, clock) = (State::new(DAY), Clock::default());
    let manager = Manager::start(State::new(DAY)).await;
    let subject = manager.state.identity(Role::Worker, DAY, &clock).subject;
    let old = Identity::issue(&former.issuer(), &subject, DAY, &clock).unwrap();
    let roots = [old.root_pem(), manager.state.issuer().trusted_pem()].concat();
    let old = manager.node(Identity::new(&roots, &old.chain_pem, &old.key_pem, &clock).unwrap(), clock);
    let error = error_of(&old, &manager).await;
    assert!(error.contains("root CA was rotated") && error.contains("skep swarm leave --force"), "{error}");
    let address = manager.address.clone();
    let managers = move || vec!["127.0.0.1:1".to_owned(), address.clone()];
    old.renew_now();
    let renewing = renew(old, managers, || None, CancellationToken::new());
    let reason = tokio::time::timeout(DEADLINE, renewing).await.unwrap().expect("renewal ended without a reason");
    assert!(reason.contains("root CA was rotated without this node"), "{reason}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_connections_use_the_renewed_certificate_and_open_ones_stay() {
    let manager = Manager::start(State::new(Duration::from_secs(6))).await;
    let clock = Clock::default();
    let joined = manager.join(&manager.state.tokens().worker, &clock).await.unwrap();
    let (first, first_key) = (joined.chain_pem.clone(), joined.key_pem.clone());
    let node = manager.node(joined, clock.clone());

    let stop = CancellationToken::new();
    let address = manager.address.clone();
    let nobody = "127.0.0.1:1".to_owned();
    let managers = move || vec![nobody.clone(), address.clone()];
    let renewing = tokio::spawn(renew(node.clone(), managers, || None, stop.clone()));
    wait_until("the certificate is renewed twice", {
        let (mut changes, mut last, node, state) = (0, first.clone(), node.clone(), Arc::clone(&manager.state));
        move || {
            let now = node.current().chain_pem.clone();
            if now != last {
                last = now;
                changes += 1;
                // The next certificates must not expire during the rest of the test.
                state.cluster.lock().unwrap().spec.as_mut().unwrap().certificate_expiry_ns =
                    DAY.as_nanos().try_into().unwrap();
            }
            changes == 2
        }
    })
    .await;
    let renewed = node.current();
    assert_ne!(renewed.key_pem, first_key, "a new key each time");
    assert_call_succeeds(&node, &manager).await;
    let stored = Identity::load(&manager.dir.path().join(renewed.subject.node_id.as_str()), &clock).unwrap().unwrap();
    assert_eq!((stored.subject.clone(), stored.root_pem()), (renewed.subject.clone(), renewed.root_pem()));

    // Both certificates change again. The stream was opened with the old certificates and still works.
    let own = || Identity::issue(&manager.state.issuer(), &renewed.subject, DAY, &clock).unwrap();
    node.replace(own()).unwrap();
    let mut stream = manager.client(&node).session(SessionRequest::default()).await.unwrap().into_inner();
    stream.next().await.unwrap().unwrap();
    node.replace(own()).unwrap();
    let next = Identity::issue(&manager.state.issuer(), &manager.holder.current().subject, DAY, &clock).unwrap();
    manager.holder.replace(next).unwrap();
    let shown = dial::connect(&manager.address, Arc::clone(&node.current().client), DEADLINE).await.unwrap();
    let shown = shown.get_ref().1.peer_certificates().unwrap()[0].to_vec();
    assert_eq!(shown, chain(manager.holder.current().chain_pem()).unwrap()[0].to_vec());
    manager.tick.send_replace(1);
    stream.next().await.unwrap().unwrap();

    // After a change of the role, `renew_now` gets a certificate with the new role.
    let mut identities = node.watch();
    manager.state.nodes.lock().unwrap()[0].spec.as_mut().unwrap().role = Role::Manager.into();
    node.renew_now();
    tokio::time::timeout(Duration::from_secs(10), identities.wait_for(|identity| identity.is_manager()))
        .await
        .unwrap()
        .unwrap();
    stop.cancel();
    renewing.await.unwrap();
}

#[tokio::test]
async fn the_only_manager_signs_its_own_certificate_after_the_old_one_has_expired() {
    let state = State::new(DAY);
    let clock = Clock::default();
    let valid = state.identity(Role::Manager, DAY, &clock);
    // Issued while the clock was behind or ahead.
    for ahead in [false, true] {
        let made = Identity::issue(&state.issuer(), &valid.subject, DAY, &shifted(DAY * 30, ahead)).unwrap();
        let made = Identity::new(&made.root_pem, &made.chain_pem, &made.key_pem, &clock).unwrap();
        assert!(made.check(SystemTime::now()).is_err());
        let dir = tempfile::tempdir().unwrap();
        let holder = Holder::new(dir.path().join("identity"), made, clock.clone());
        let stop = CancellationToken::new();
        let alone = {
            let state = Arc::clone(&state);
            move || Some((state.issuer(), DAY))
        };
        let renewing = tokio::spawn(renew(holder.clone(), Vec::new, alone, stop.clone()));
        let mut identities = holder.watch();
        let signed = identities.wait_for(|identity| identity.check(SystemTime::now()).is_ok());
        let subject = tokio::time::timeout(Duration::from_secs(10), signed).await.unwrap().unwrap().subject.clone();
        assert_eq!(subject, valid.subject);
        let manager = Manager::start(Arc::clone(&state)).await;
        assert_call_succeeds(&holder, &manager).await;
        stop.cancel();
        renewing.await.unwrap();
    }
    // A certificate that is still valid is renewed by another manager.
    let holder = Holder::new(tempfile::tempdir().unwrap().path().join("identity"), valid, clock);
    let (asked, stop) = (Arc::new(AtomicUsize::new(0)), CancellationToken::new());
    let counted = Arc::clone(&asked);
    let managers = move || {
        counted.fetch_add(1, Ordering::Relaxed);
        Vec::new()
    };
    let first = holder.current().chain_pem.clone();
    let renewing =
        tokio::spawn(renew(holder.clone(), managers, || unreachable!("the certificate is valid"), stop.clone()));
    holder.renew_now();
    wait_until("the node asks for the list of managers", || asked.load(Ordering::Relaxed) > 0).await;
    assert_eq!(holder.current().chain_pem, first);
    stop.cancel();
    renewing.await.unwrap();
}

#[tokio::test]
async fn a_cancelled_server_closes_its_port() {
    let manager = Manager::start(State::new(DAY)).await;
    let node = manager.node(manager.state.identity(Role::Worker, DAY, &Clock::default()), Clock::default());
    assert_call_succeeds(&node, &manager).await;
    manager.stop.cancel();
    tokio::time::timeout(Duration::from_secs(4), manager.served).await.unwrap().unwrap().unwrap();
    assert!(tokio::net::TcpStream::connect(&manager.address).await.is_err());
}
