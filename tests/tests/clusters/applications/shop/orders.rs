//! Sends orders to the shop all the time, and records the answers.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use parking_lot::Mutex;
use skep_lab::Lab;
use skep_lab::layout::OUTSIDE;
use skep_tests::eventually;

/// Each order starts several processes, which must leave the nodes enough of the machine.
const INTERVAL: Duration = Duration::from_millis(40);
/// Long, because a busy machine is no failure.
const TIMEOUT: Duration = Duration::from_secs(10);
/// So many answers in a row have passed through each task and each node.
const ENOUGH: usize = 8;

/// An order that the shop has acknowledged.
#[derive(Debug)]
struct Order {
    version: String,
    id: String,
}

/// Continuous orders through all nodes in turn. They end when this is dropped.
pub(super) struct Orders {
    answers: Arc<Mutex<Vec<Result<Order>>>>,
    /// The thread ends when its channel is closed.
    sender: Option<(JoinHandle<()>, mpsc::Sender<()>)>,
}

impl Orders {
    pub(super) fn start(lab: Lab, addresses: Vec<SocketAddr>) -> Self {
        let mut orders = Self { answers: Arc::default(), sender: None };
        let (answers, (running, stop)) = (Arc::clone(&orders.answers), mpsc::channel::<()>());
        let thread = std::thread::spawn(move || {
            let is_running = || stop.recv_timeout(INTERVAL) == Err(RecvTimeoutError::Timeout);
            for address in addresses.iter().cycle().take_while(|_| is_running()) {
                let answer = order(&lab, *address).with_context(|| address.to_string());
                answers.lock().push(answer);
            }
        });
        orders.sender = Some((thread, running));
        orders
    }

    /// Waits until only this version answers.
    pub(super) fn await_version(&self, version: &str) -> Result<()> {
        let start = self.answers.lock().len();
        eventually(&format!("answers of version {version}"), || {
            let answers = self.answers.lock();
            let of_version = |answer: &&Result<Order>| answer.as_ref().is_ok_and(|order| order.version == version);
            ensure!(answers[start..].iter().rev().take_while(of_version).count() >= ENOUGH, "{:?}", answers.last());
            Ok(())
        })
    }

    /// Fails if an order fails during an operation.
    pub(super) fn without_failure(&self, what: &str, operation: impl FnOnce() -> Result<()>) -> Result<()> {
        let start = self.answers.lock().len();
        operation().with_context(|| what.to_owned())?;
        let answers = self.answers.lock();
        let failed: Vec<String> =
            answers[start..].iter().filter_map(|answer| Some(format!("{:#}", answer.as_ref().err()?))).collect();
        ensure!(
            failed.is_empty(),
            "{} of {} orders failed during {what}: {failed:?}",
            failed.len(),
            answers.len() - start
        );
        Ok(())
    }

    /// The ids of all acknowledged orders.
    pub(super) fn acknowledged(&self) -> Vec<String> {
        self.answers.lock().iter().flatten().map(|order| order.id.clone()).collect()
    }
}

impl Drop for Orders {
    fn drop(&mut self) {
        if let Some((thread, running)) = self.sender.take() {
            drop(running);
            drop(thread.join());
        }
    }
}

fn order(lab: &Lab, address: SocketAddr) -> Result<Order> {
    let body = lab.get(OUTSIDE, address, TIMEOUT)?;
    // The body comes in chunks, whose sizes are lines of their own.
    let (version, id) =
        body.lines().find_map(|line| line.split_once(' ')).ok_or_else(|| anyhow!("no order in {body:?}"))?;
    Ok(Order { version: version.to_owned(), id: id.to_owned() })
}
