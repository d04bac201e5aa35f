//! Checks passwords without delaying other requests.
//!
//! bcrypt runs on one thread of low priority, and clients take turns. A correct password is remembered as a keyed
//! digest, so a user who has logged in does not wait behind an attacker.

use std::collections::{BTreeMap, HashSet};
use std::hash::{BuildHasher, RandomState};
use std::net::IpAddr;
use std::sync::{Arc, mpsc};
use std::time::Duration;
use std::{io, thread};

use ring::hmac;
use tokio::sync::{Mutex, OwnedMutexGuard, oneshot};
use tokio::time::timeout;

use crate::config::Confidential;
use crate::quota::subscriber;
use crate::rules::rejection::Rejection;

/// Clients are spread over this many queues, and each queue has one check in progress.
const QUEUES: usize = 64;
/// How long a request waits for its check: one turn of all queues at the usual cost of 10.
const CHECK_TIMEOUT: Duration = Duration::from_secs(10);
/// Remembered passwords: more than a cluster has users of basic authentication.
const MAX_REMEMBERED: usize = 4096;
/// The highest cost of a hash: the most that `htpasswd` writes. With 31, one check would occupy the thread for days.
const MAX_COST: u32 = 17;

pub(super) struct Passwords {
    checks: mpsc::SyncSender<PasswordCheck>,
    queues: [Arc<Mutex<()>>; QUEUES],
    spread: RandomState,
    key: hmac::Key,
    correct: parking_lot::Mutex<HashSet<Vec<u8>>>,
}

struct PasswordCheck {
    password: Vec<u8>,
    hash: Confidential,
    /// The check keeps the turn, also if its client disconnects.
    turn: OwnedMutexGuard<()>,
    result: oneshot::Sender<(bool, OwnedMutexGuard<()>)>,
}

impl Passwords {
    pub(super) fn start() -> io::Result<Self> {
        let (checks, received) = mpsc::sync_channel::<PasswordCheck>(QUEUES);
        thread::Builder::new().name("router-bcrypt".into()).spawn(move || {
            let _ = rustix::process::nice(5);
            for PasswordCheck { password, hash, turn, result } in
                received.iter().filter(|check| !check.result.is_closed())
            {
                let is_affordable = hash.0.parse::<bcrypt::HashParts>().is_ok_and(|parts| parts.get_cost() <= MAX_COST);
                let _ = result.send((is_affordable && bcrypt::verify(password, &hash.0).unwrap_or(false), turn));
            }
        })?;
        let key = hmac::Key::generate(hmac::HMAC_SHA256, &ring::rand::SystemRandom::new());
        let key = key.map_err(|_| io::Error::other("failed to get random numbers from the kernel"))?;
        let queues = std::array::from_fn(|_| Arc::default());
        Ok(Self { checks, queues, spread: RandomState::new(), key, correct: parking_lot::Mutex::default() })
    }

    pub(super) async fn check(
        &self,
        users: &BTreeMap<String, Confidential>,
        user: &str,
        password: &[u8],
        client: IpAddr,
    ) -> Result<(), Rejection> {
        // An unknown user takes as long as a wrong password.
        let exists = users.contains_key(user);
        let hash = users.get(user).or(users.values().next()).ok_or(Rejection::Password)?;
        let digest = hmac::sign(&self.key, &[hash.0.as_bytes(), password].join(&0));
        let is_remembered = || self.correct.lock().contains(digest.as_ref()) && exists;
        if is_remembered() {
            return Ok(());
        }
        let check = async {
            let turn =
                self.queues[self.spread.hash_one(subscriber(client)) as usize % QUEUES].clone().lock_owned().await;
            // A browser sends many requests at once.
            if is_remembered() {
                return Some((true, turn));
            }
            let (result, received) = oneshot::channel();
            self.checks
                .try_send(PasswordCheck { password: password.to_vec(), hash: hash.clone(), turn, result })
                .ok()?;
            received.await.ok()
        };
        let (matches, _turn) = timeout(CHECK_TIMEOUT, check).await.ok().flatten().ok_or(Rejection::TooManyPasswords)?;
        if !(matches && exists) {
            return Err(Rejection::Password);
        }
        let mut correct = self.correct.lock();
        if correct.len() >= MAX_REMEMBERED {
            correct.clear();
        }
        correct.insert(digest.as_ref().to_vec());
        Ok(())
    }
}
