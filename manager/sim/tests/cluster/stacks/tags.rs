//! Services that follow the tags of their images, with and without a stack.

use std::time::Duration;

use skep_domain::tags::{PollFailure, PolledTag};
use skep_proto::id::ServiceId;
use skep_stacks::stack::source::{self, NewValues};
use skep_stacks::tags::{self, TagPolls};

use super::rights::{label, limited};
use super::*;
use crate::fixtures::{SECOND, scale};
use crate::reports;

const FOLLOW: &str = "skep.image.follow";
const DELAY: i64 = 600 * SECOND;
/// The number of the image whose tasks fail.
const BAD: u8 = 9;

fn digest(number: u8) -> String {
    format!("sha256:{number:064}")
}

/// The name as `docker` writes it.
fn image(number: u8) -> String {
    format!("web:1@{}", digest(number))
}

fn following(name: &str) -> StackService {
    with(service(name, &image(1)), |spec| label(spec, FOLLOW, "10m"))
}

/// A service as `skep stack deploy` sends it while the tag means this image.
fn resolved(given: StackService, number: u8) -> StackService {
    with(given, |spec| (container(spec).image, container(spec).image_digest) = ("web:1".to_owned(), digest(number)))
}

fn only_web(number: u8, replicas: u64) -> StackDocument {
    document([with(resolved(following("web"), number), |spec| scale(spec, replicas))])
}

/// `migrate` has the image of `web`, and `seed` has the secret `key`.
fn application(number: u8) -> StackDocument {
    let web = after(resolved(following("web"), number), "migrate", DependencyCondition::Completed);
    let proxy = after(service("proxy", "proxy"), "web", DependencyCondition::Healthy);
    with_objects(document([resolved(job("migrate", ""), number), web, proxy, job("seed", "seed")]), "key", "first")
}

fn pinned(shop: &Shop, name: &str) -> String {
    skep_proto::image::pinned(shop.service(name).unwrap().spec().task().container())
}

fn with_stack(document: StackDocument) -> Shop {
    let mut shop = cluster();
    shop.deploy(document);
    shop
}

fn cluster() -> Shop {
    let mut shop = Shop::new();
    shop.w.image_faults.insert(image(BAD), ImageFault::Failing);
    shop
}

/// A cluster with the service `web`, which belongs to no stack.
fn without_stack() -> Shop {
    let mut shop = cluster();
    shop.w.start("web", following("web").spec.unwrap());
    shop
}

/// A new leader makes all polls that it may, and gets this answer to each. Returns their number.
fn answer(shop: &mut Shop, answer: &Result<String, PollFailure>) -> usize {
    answer_with(shop, &answer.clone().map(|digest| PolledTag { digest, ..PolledTag::default() }))
}

fn answer_with(shop: &mut Shop, answer: &Result<PolledTag, PollFailure>) -> usize {
    let (mut polls, now, mut count) = (TagPolls::default(), UnixTime::from_ns(shop.w.now), 0);
    loop {
        let (begun, _) = polls.begin(&shop.w.state, now);
        if begun.is_empty() {
            return count;
        }
        for query in begun {
            let news = tags::record(&shop.w.state, &query, answer, now);
            if !news.is_empty() {
                shop.commit(news);
            }
            if let Ok(PolledTag { digest, .. }) = answer {
                for stack in tags::due(&shop.w.state, &query, digest, now) {
                    let mut ids = || Shop::next_id(&mut shop.ids);
                    let commands = tags::deploy(&shop.w.state, &stack, &query, digest, now, &mut ids);
                    commands.into_iter().for_each(|command| shop.commit(command.commit));
                }
            }
            polls.end(query, now);
            count += 1;
        }
    }
}

/// Lets time pass, finds an image under the tag, and runs until all that follows has ended.
fn find(shop: &mut Shop, after_ns: i64, number: u8) {
    shop.w.skip(after_ns);
    answer(shop, &Ok(digest(number)));
    (0..60).for_each(|_| shop.turn(500));
}

/// The tag means an image for the whole delay.
fn release(shop: &mut Shop, number: u8) {
    find(shop, 0, number);
    find(shop, DELAY, number);
}

/// A task fails after the deployment in progress.
fn crash(shop: &mut Shop, name: &str) {
    shop.finish(1);
    let task = shop.tasks(name).pop_first().unwrap();
    shop.w.fail(&task);
    (0..60).for_each(|_| shop.turn(500));
}

/// A poll of the stack's repository finds a commit. Returns the attempt that the Git sync service gets, or 0.
fn push(shop: &mut Shop, commit: &str) -> u64 {
    let poll = SourcePoll { commit: commit.to_owned(), ..SourcePoll::default() };
    let change = SourceChange { stack: "shop".to_owned(), expected: None, kind: Some(source_change::Kind::Poll(poll)) };
    let new = NewValues { git_sync_id: ServiceId::new("git-sync"), webhook_secret: "" };
    let (actions, answer) = source::change(&shop.w.state, &change, "", new, UnixTime::from_ns(shop.w.now)).unwrap();
    shop.commit(actions);
    answer.due_attempt
}

#[test]
fn a_digest_is_deployed_only_if_it_has_stayed_for_the_delay() {
    // The time before a poll, what it finds, what runs afterwards, and the condition.
    let table = [
        (0, 1, 1, ""),
        (0, 2, 1, "will be updated to image"),
        (DELAY / 2, 2, 1, "will be updated to image"),
        (DELAY, 3, 1, "will be updated to image"),
        (DELAY / 2, 2, 1, "will be updated to image"),
        (DELAY, 2, 2, ""),
        // The publisher withdraws the image, and releases it again.
        (0, 1, 2, "will be updated to image"),
        (DELAY, 1, 1, ""),
        (0, 2, 1, "will be updated to image"),
        (DELAY, 2, 2, ""),
    ];
    let mut shop = without_stack();
    for (row, (after_ns, found, runs, condition)) in table.into_iter().enumerate() {
        find(&mut shop, after_ns, found);
        assert_eq!(shop.image("web"), image(runs), "row {row}");
        assert_eq!(reports(&shop.w, "web:1"), !condition.is_empty(), "row {row}");
        assert!(condition.is_empty() || reports(&shop.w, condition), "row {row}");
        let index = shop.w.index;
        answer(&mut shop, &Ok(digest(found)));
        assert_eq!(shop.w.index, index, "row {row}: a poll without news is stored");
    }
    (10..18).for_each(|number| find(&mut shop, DELAY / 2, number));
    assert_eq!(shop.image("web"), image(2));
    assert!(reports(&shop.w, "the tag changes faster than its images are deployed"));
}

#[test]
fn an_update_that_fails_or_that_a_user_undoes_is_not_repeated() {
    let mut shop = without_stack();
    release(&mut shop, BAD);
    let rolled_back = shop.w.service("web");
    assert_eq!((shop.image("web"), rolled_back.failed_revision), (image(1), 1), "although its policy is to pause");
    assert!(reports(&shop.w, "failed to deploy, or was replaced manually"));
    // The history forgets the digest, and the tag leaves it for a while.
    (1..13).for_each(|replicas| shop.w.update("web", |spec| scale(spec, replicas % 2 + 1)));
    find(&mut shop, 0, 2);
    release(&mut shop, BAD);
    assert_eq!((shop.image("web"), shop.w.service("web").revision), (image(1), rolled_back.revision + 12));

    // No poll sees the service with this digest.
    shop.w.update("web", |spec| container(spec).image = image(3));
    shop.w.update("web", |spec| container(spec).image = image(1));
    release(&mut shop, 3);
    assert_eq!(shop.image("web"), image(1));

    release(&mut shop, 4);
    assert_eq!(shop.image("web"), image(4));
    shop.w.update("web", |spec| container(spec).image = image(BAD));
    release(&mut shop, 5);
    assert_eq!(shop.image("web"), image(BAD), "the update of a user pauses, and is not continued with another image");
    assert!(reports(&shop.w, "when the current deployment or update completes"));
}

#[test]
fn the_services_of_a_stack_get_a_digest_with_one_revision() {
    let mut shop = cluster();
    shop.deploy(with_objects(document([following("web"), following("worker"), service("db", "db")]), "x", "password"));
    let db = shop.tasks("db");
    find(&mut shop, 0, 2);
    let later = UnixTime::from_ns(shop.w.now + DELAY);
    let query = TagPolls::default().begin(&shop.w.state, later).0.remove(0);
    assert_eq!(tags::due(&shop.w.state, &query, &digest(2), later).len(), 1, "one dry run for both services");
    find(&mut shop, DELAY, 2);
    let revision = shop.finish(2);
    assert!(revision.is_good() && revision.note.contains("web:1") && revision.changes.len() == 2, "{revision:#?}");
    assert_eq!((shop.image("web"), shop.image("worker"), shop.tasks("db")), (image(2), image(2), db));

    // What a user has changed gets a revision first, so that the rollback keeps it.
    let id = shop.id("db");
    shop.w.update(&id, |spec| scale(spec, 2));
    release(&mut shop, BAD);
    assert!(shop.finish(3).changes.is_empty());
    find(&mut shop, 0, BAD);
    assert_eq!(shop.finish(4).result(), DeploymentResult::RolledBack);
    assert_eq!((shop.image("web"), shop.tasks("db").len()), (image(2), 2));
    release(&mut shop, BAD);
    assert_eq!(shop.stack().newest().unwrap().number, 5, "it is not tried again");

    release(&mut shop, 3);
    assert!(shop.finish(6).is_good());
    shop.run(&rollback(0));
    release(&mut shop, 3);
    assert_eq!((shop.image("web"), shop.stack().newest().unwrap().number), (image(2), 7));

    let broken = request(document([following("web"), following("worker"), service("db", BROKEN)]));
    shop.run(&DeployStackRequest { keeps_failure: true, ..broken });
    release(&mut shop, 4);
    assert_eq!(shop.stack().newest().unwrap().number, 8, "a stack that is half deployed waits for its user");
}

#[test]
fn a_job_gets_a_digest_with_its_service_and_nothing_else_changes() {
    let mut shop = with_stack(application(1));
    find(&mut shop, 0, 2);
    assert_eq!(shop.send(&request(application(2))).unwrap().decision(), DeployDecision::Unchanged);

    // The job `seed` keeps the former version.
    let (old, seed) = (shop.w.state.find_secret("key").unwrap(), shop.tasks("seed"));
    let spec = SecretSpec { data: "updated".into(), ..old.spec().clone() };
    shop.commit(skep_plan::secret_versions::replace_secret(&shop.w.state, &old, spec, "updated-id", "").unwrap());
    find(&mut shop, DELAY, 2);
    assert!(shop.finish(2).changes.is_empty());
    answer(&mut shop, &Ok(digest(2)));
    shop.take_steps();
    assert_eq!((pinned(&shop, "migrate"), pinned(&shop, "web")), (image(2), image(1)));

    // The steps of these two have not been taken yet.
    let scaled = [shop.id("web"), shop.id("proxy")];
    scaled.iter().for_each(|id| shop.w.update(id, |spec| scale(spec, 2)));
    assert!(shop.finish(3).is_good());
    assert_eq!(scaled.map(|id| shop.w.service(&id).spec().replicas()), [Some(2); 2]);
    assert_eq!((pinned(&shop, "web"), shop.tasks("seed")), (image(2), seed));
}

#[test]
fn a_request_keeps_the_digest_of_its_stack_unless_that_has_failed() {
    let mut shop = cluster();
    assert!(!shop.run(&request(only_web(BAD, 1))).is_good());
    shop.deploy(only_web(1, 1));
    assert_eq!(pinned(&shop, "web"), image(1));

    // The managers have stored a revision, and have taken no step yet.
    find(&mut shop, 0, 2);
    shop.w.skip(DELAY);
    answer(&mut shop, &Ok(digest(2)));
    let commit = DeployStackRequest { attempt: 1, ..request(only_web(2, 2)) };
    assert!(shop.send(&commit).unwrap_err().to_string().contains("commit can't be deployed yet"));
    let survey = ServiceSurvey { image_digest: digest(3), image_refusal: "no command".into(), ..Default::default() };
    let surveys = [("web".to_owned(), survey)].into();
    assert!(shop.run(&DeployStackRequest { surveys, ..request(only_web(3, 2)) }).is_good());
    assert_eq!(pinned(&shop, "web"), image(2));

    release(&mut shop, 3);
    assert_eq!(pinned(&shop, "web"), image(3));
    crash(&mut shop, "web");
    release(&mut shop, 3);
    assert_eq!(pinned(&shop, "web"), image(2), "a late failure is rolled back, and not tried again");

    // A rollback would undo the revision of a user, who has not asked for that.
    let with_db = |number| document([only_web(number, 2).services.remove(0), service("db", "db")]);
    find(&mut shop, 0, 4);
    shop.w.skip(DELAY);
    shop.deploy(with_db(4));
    find(&mut shop, 0, 4);
    crash(&mut shop, "db");
    assert!(shop.stack().newest().unwrap().failed_late && pinned(&shop, "web") == image(4));
    shop.deploy(with_db(5));
    assert_eq!(pinned(&shop, "web"), image(5));
}

#[test]
fn a_late_failure_of_an_automatic_revision_does_not_undo_the_rollback_of_a_user() {
    let files = |db| document([following("web"), service("db", db)]);
    let mut shop = with_stack(files("good"));
    shop.deploy(files("bad"));
    find(&mut shop, 0, 2);
    shop.w.skip(DELAY);
    shop.run(&rollback(0));
    find(&mut shop, 0, 2);
    crash(&mut shop, "db");
    assert!(shop.finish(4).failed_late);
    assert_eq!(shop.image("db"), "good");
}

#[test]
fn an_automatic_revision_has_the_settings_of_a_request_that_changes_nothing_else() {
    let mut shop = with_stack(only_web(1, 1));
    let keep = DeployStackRequest { keeps_failure: true, ..request(only_web(1, 1)) };
    assert_eq!(shop.run(&keep).number, 2);
    assert_eq!(shop.send(&keep).unwrap().decision(), DeployDecision::Unchanged);
    release(&mut shop, BAD);
    assert_eq!((shop.finish(3).result(), pinned(&shop, "web")), (DeploymentResult::Failed, image(BAD)));
}

#[test]
fn a_commit_waits_for_an_automatic_revision_and_stays_failed_after_it() {
    let mut shop = with_stack(only_web(1, 1));
    shop.commit(vec![Action::put(StackSource { id: "shop".to_owned(), ..StackSource::default() })]);
    let files = document([resolved(following("web"), 1), service("db", BROKEN)]);
    let broken = |attempt| DeployStackRequest { attempt, ..request(files.clone()) };
    let attempt = push(&mut shop, "b");
    assert_eq!(shop.run(&broken(attempt)).result(), DeploymentResult::RolledBack);
    assert!(!reports(&shop.w, "commit b failed to deploy"), "the stack says so itself");
    // More revisions than a stack keeps.
    (10..20).for_each(|number| release(&mut shop, number));
    assert!(pinned(&shop, "web") == image(19) && reports(&shop.w, "commit b failed to deploy"));

    assert_eq!(push(&mut shop, "c"), 0, "the automatic revision is monitored");
    shop.w.skip(DELAY);
    let attempt = push(&mut shop, "c");
    let answer = shop.send(&broken(attempt)).unwrap();
    assert_eq!((answer.decision(), answer.revision), (DeployDecision::Unchanged, 2));
}

#[test]
fn a_digest_that_was_rolled_back_does_not_reach_a_service_with_a_longer_delay() {
    let mut shop =
        with_stack(document([following("web"), with(following("worker"), |spec| label(spec, FOLLOW, "1h"))]));
    release(&mut shop, 2);
    shop.run(&rollback(0));
    find(&mut shop, 6 * DELAY, 2);
    assert_eq!((shop.image("worker"), shop.stack().newest().unwrap().number), (image(1), 3));
    release(&mut shop, 3);
    find(&mut shop, 6 * DELAY, 3);
    assert_eq!(shop.image("worker"), image(3));
}

#[test]
fn an_automatic_revision_that_a_manual_change_ends_counts_only_where_it_was_applied() {
    let mut shop = with_stack(application(1));
    find(&mut shop, 0, 2);
    shop.w.skip(DELAY);
    answer(&mut shop, &Ok(digest(2)));
    shop.take_steps();
    let proxy = shop.id("proxy");
    shop.w.update(&proxy, |spec| container(spec).image = "other".to_owned());
    assert_eq!((shop.finish(2).result(), pinned(&shop, "web")), (DeploymentResult::Replaced, image(1)));
    shop.run(&rollback(0));
    find(&mut shop, 0, 2);
    find(&mut shop, 2 * DELAY, 2);
    assert_eq!(pinned(&shop, "web"), image(2));
}

#[test]
fn a_digest_that_a_node_did_not_get_is_tried_again_after_a_pause() {
    let shops = [without_stack(), with_stack(only_web(1, 1)), with_stack(application(1))];
    for (row, mut shop) in shops.into_iter().enumerate() {
        shop.w.image_faults.insert(image(2), ImageFault::Missing);
        release(&mut shop, 2);
        shop.until(500, |shop| shop.w.state.stacks().all(|stack| stack.deploying().is_none()));
        shop.w.image_faults.clear();
        find(&mut shop, 60 * SECOND, 2);
        assert!(pinned(&shop, "web") == image(1) && reports(&shop.w, "will be updated to image"), "row {row}");
        find(&mut shop, 900 * SECOND, 2);
        assert_eq!(pinned(&shop, "web"), image(2), "row {row}");
    }
}

#[test]
fn the_times_of_a_wrong_clock_do_not_lengthen_the_wait() {
    let mut shop = without_stack();
    find(&mut shop, 0, 2);
    let (mut web, future_ns) = (shop.w.service("web").as_ref().clone(), shop.w.now + 1000 * DELAY);
    let tag = web.followed_tag.as_mut().unwrap();
    (tag.seen_ns, tag.retry_ns) = (future_ns, future_ns);
    shop.commit(vec![Action::put(web)]);
    release(&mut shop, 2);
    assert_eq!(shop.image("web"), image(2));
}

#[test]
fn a_followed_tag_gives_a_token_no_more_rights() {
    let mut shop = cluster();
    shop.run(&limited(document([following("shop_web")])));
    let now = UnixTime::from_ns(shop.w.now);
    let mut polls = TagPolls::default();
    let query = polls.begin(&shop.w.state, now).0.remove(0);
    let rights = Rights { role: AccessRole::Deploy.into(), stacks: vec!["shop".to_owned()], ..Rights::default() };
    assert_eq!(query.rights(), Some(rights));
    release(&mut shop, 2);
    assert_eq!((shop.finish(2).rights, shop.image("shop_web")), (query.rights(), image(2)));

    // An administrator gives the service more than the token could.
    let id = shop.id("shop_web");
    shop.w.update(&id, |spec| container(spec).capability_add.push("CAP_NET_ADMIN".to_owned()));
    release(&mut shop, 3);
    assert_eq!(shop.image("shop_web"), image(2));
    assert!(reports(&shop.w, "can't be deployed: access denied: the capability"));
}

#[test]
fn a_registry_gets_one_poll_for_each_tag_and_login_and_none_during_its_pause() {
    let mut shop = without_stack();
    let mut add = |name: &str, image: &str, auth: &str| {
        let mut spec = following(name).spec.unwrap();
        (container(&mut spec).image, container(&mut spec).registry_auth) = (image.to_owned(), auth.to_owned());
        shop.w.create(name, spec).unwrap();
    };
    add("same", "docker.io/library/web:1", "");
    add("login", "web:1", "e30=");
    add("tag", "web:2", "");
    add("elsewhere", "registry.example/web:1", "");
    add("built", "shop-web", "");
    let newest = Some(NamedImage { digest: digest(1), ..NamedImage::default() });
    shop.commit(vec![Action::put(ImageName { id: "shop-web:latest".to_owned(), newest, ..ImageName::default() })]);
    assert!(reports(&shop.w, "built or loaded in the swarm"));

    assert_eq!(answer(&mut shop, &Err(PollFailure::because("it is down"))), 4);
    assert!(reports(&shop.w, "same is not auto-updating from web:1: it is down"));
    let pause = |seconds| Err(PollFailure { error: "429".to_owned(), pause: Some(Duration::from_secs(seconds)) });
    assert_eq!(answer(&mut shop, &pause(0)), 3, "one for each registry and login");
    assert_eq!(answer(&mut shop, &pause(0)), 0, "each pause has a minute");
    shop.w.skip(60 * SECOND);
    assert_eq!(answer(&mut shop, &pause(600)), 3);
    assert!(reports(&shop.w, "tag is not auto-updating from web:2: 429"));
    shop.w.update("login", |spec| container(spec).image = "web:3".to_owned());
    shop.w.skip(599 * SECOND);
    assert_eq!(answer(&mut shop, &Ok(digest(1))), 0);
    shop.w.skip(SECOND);
    assert_eq!(answer(&mut shop, &Ok(digest(1))), 4);
    assert!(!reports(&shop.w, "is not auto-updating from web"));

    // A poll that still deploys does not occupy its registry.
    let (mut polls, now) = (TagPolls::default(), UnixTime::from_ns(shop.w.now));
    let first = polls.begin(&shop.w.state, now).0;
    first.iter().for_each(|query| polls.release_registry(query));
    let second = polls.begin(&shop.w.state, now).0;
    assert!(first.len() == 2 && second.len() == 1 && !first.contains(&second[0]));
}

#[test]
fn the_time_between_polls_follows_from_the_delay() {
    for (delay, seconds) in [("0s", 60), ("1ms", 1), ("20s", 20), ("3d", 300)] {
        let mut shop = without_stack();
        shop.w.update("web", |spec| label(spec, FOLLOW, delay));
        let (mut polls, now) = (TagPolls::default(), UnixTime::from_ns(shop.w.now));
        let query = polls.begin(&shop.w.state, now).0.remove(0);
        polls.end(query, now);
        assert_eq!(polls.begin(&shop.w.state, now).1, Some(now + Duration::from_secs(seconds)), "{delay}");
    }
}

#[test]
fn the_label_is_refused_where_no_tag_can_be_followed() {
    let pinned = format!("registry.example:5000/web@{}", digest(1));
    for (given, delay, reason) in [
        (job("web", "web:1"), "3d", "of a job"),
        (service("web", &pinned), "3d", "no tag"),
        (service("web", "web:1"), "soon", "such as 0s"),
    ] {
        let spec = with(given, |spec| label(spec, FOLLOW, delay)).spec.unwrap();
        let error = Stepper::new(1).create("web", spec).unwrap_err().to_string();
        assert!(error.contains(reason), "{error}");
    }
}

#[test]
fn a_digest_with_the_same_images_for_the_nodes_changes_nothing() {
    let mut shop = without_stack();
    let poll_twice = |shop: &mut Shop, found: u8, equivalent: u8| {
        for _ in 0..2 {
            answer_with(shop, &Ok(PolledTag { digest: digest(found), equivalent: [digest(equivalent)].into() }));
            shop.w.skip(DELAY);
            (0..60).for_each(|_| shop.turn(500));
        }
    };
    let tasks = shop.tasks("web");
    poll_twice(&mut shop, 2, 1);
    assert!(shop.tasks("web") == tasks && !reports(&shop.w, "web:1"));

    release(&mut shop, BAD);
    let revision = shop.w.service("web").revision;
    poll_twice(&mut shop, 3, BAD);
    assert_eq!(shop.w.service("web").revision, revision, "a new attestation does not repair an image");
    release(&mut shop, 4);
    assert_eq!(shop.image("web"), image(4));
}

#[test]
fn a_tag_that_keeps_moving_does_not_starve_a_commit() {
    let mut shop = with_stack(only_web(1, 1));
    shop.commit(vec![Action::put(StackSource { id: "shop".to_owned(), ..StackSource::default() })]);
    let attempt = push(&mut shop, "a");
    shop.send(&DeployStackRequest { attempt, ..request(only_web(1, 1)) }).unwrap();
    release(&mut shop, 2);
    assert_eq!(push(&mut shop, "b"), 0, "the new image is monitored");

    release(&mut shop, 3);
    assert!(pinned(&shop, "web") == image(2) && reports(&shop.w, "after the newest commit of its stack is deployed"));
    let attempt = push(&mut shop, "b");
    let commit = DeployStackRequest { attempt, ..request(only_web(2, 2)) };
    assert_eq!((attempt, shop.run(&commit).result()), (2, DeploymentResult::Deployed));
    find(&mut shop, 0, 3);
    assert_eq!(pinned(&shop, "web"), image(3));
}
