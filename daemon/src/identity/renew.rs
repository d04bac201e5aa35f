//! Renews the certificate at a random time between 50 and 80 % of its lifetime, so that the nodes of a large cluster do
//! not renew at the same time. Renews it at once when the node's role changes. Failures are retried with increasing
//! pauses.
//!
//! With an expired certificate, a node can't connect to managers. A manager then signs its own certificate.

use std::time::{Duration, SystemTime};

use backon::{BackoffBuilder as _, ExponentialBuilder};
use rand::RngExt as _;
use skep_manager::ca::{Issuer, Reason, certificate};
use skep_proto::v1::IssueCertificateRequest;
use skep_proto::v1::certificate_authority_client::CertificateAuthorityClient;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::{Dialer, Error, Holder, Identity, dial};

const CONNECT_DEADLINE: Duration = Duration::from_secs(3);
const ISSUE_DEADLINE: Duration = Duration::from_secs(20);

/// The longest pause between checks of the wall clock, which may jump after a suspend or with NTP.
const CLOCK_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The shortest pause after a renewal. If the clock is far ahead, every new certificate is due at once.
const MIN_PAUSE: Duration = Duration::from_secs(1);

/// The pauses after failures. Each is up to twice as long at random, so that nodes do not retry at the same time.
const BACKOFF: ExponentialBuilder = ExponentialBuilder::new()
    .with_min_delay(Duration::from_millis(250))
    .with_max_delay(Duration::from_secs(30))
    .with_jitter()
    .without_max_times();

#[derive(Debug, thiserror::Error)]
enum RenewalFailure {
    #[error("this node knows no manager address")]
    NoManagerKnown,
    #[error("manager {address} did not renew the certificate: {reason}")]
    Refused { address: String, reason: String },
    #[error("manager {address}: {reason}")]
    Removed { address: String, reason: String },
    #[error(
        "manager {address} does not know the CA of this node's certificate: the swarm's root CA was rotated without this node"
    )]
    UnknownCa { address: String },
    #[error(transparent)]
    Identity(#[from] Error),
}

/// The CA for signing the own certificate, and the lifetime of that certificate.
pub(crate) type Authority = (Issuer, Duration);

/// Renews the certificate until `stop` is cancelled. `managers` returns the addresses to try, in this order;
/// `authority` returns the cluster's CA if this node is a manager that can't get a valid certificate from another one.
///
/// Returns a message if the node was removed from the cluster. A quorum has confirmed that, or has rotated the root CA
/// since then.
pub(crate) async fn renew(
    holder: Holder,
    managers: impl Fn() -> Vec<String> + Send + Sync,
    authority: impl Fn() -> Option<Authority> + Send + Sync,
    stop: CancellationToken,
) -> Option<String> {
    stop.run_until_cancelled(run(&holder, managers, authority)).await
}

async fn run(
    holder: &Holder,
    managers: impl Fn() -> Vec<String> + Send + Sync,
    authority: impl Fn() -> Option<Authority> + Send + Sync,
) -> String {
    let mut fraction = rand::rng().random_range(0.5..0.8);
    let (mut pauses, mut after_failure) = (BACKOFF.build(), None);
    let mut urgent = false;
    let mut min_pause = Duration::ZERO;
    loop {
        let now = holder.clock().now();
        let due = holder.current().renewal_at(fraction);
        let valid = holder.current().check(now).is_ok();
        let pause = after_failure.unwrap_or(match due.duration_since(now) {
            Ok(left) if !urgent && valid => left.min(CLOCK_CHECK_INTERVAL),
            _ if urgent => Duration::ZERO,
            _ => min_pause,
        });
        tokio::select! {
            () = tokio::time::sleep(pause) => {}
            () = holder.renewal_requested() => urgent = true,
        }
        let now = holder.clock().now();
        if !urgent && after_failure.is_none() && now < due && holder.current().check(now).is_ok() {
            continue;
        }
        let is_invalid = holder.current().check(now).is_err();
        let renewed = match if is_invalid { authority() } else { None } {
            Some(authority) => self_sign(holder, &authority).await,
            None => request_from_any(holder, &managers()).await,
        };
        match renewed {
            Ok(identity) => {
                let role = certificate::role_name(identity.subject.role);
                let until = super::clock::text(identity.not_after);
                tracing::info!(node.id = %identity.subject.node_id, role, until, "certificate renewed");
                (pauses, after_failure, urgent) = (BACKOFF.build(), None, false);
                min_pause = pause_after_renewal(identity.not_after, holder.clock().now().max(identity.not_before));
                fraction = rand::rng().random_range(0.5..0.8);
            }
            Err(error @ (RenewalFailure::Removed { .. } | RenewalFailure::UnknownCa { .. })) => {
                return error.to_string();
            }
            Err(error) => {
                after_failure = pauses.next();
                report(holder, &error, holder.clock().now());
            }
        }
    }
}

fn report(holder: &Holder, error: &RenewalFailure, now: SystemTime) {
    let identity = holder.current();
    let (id, until) = (identity.subject.node_id.as_str(), super::clock::text(identity.not_after));
    if identity.check_expiry(now).is_err() {
        tracing::error!(node.id = id, until, error = %error, "the certificate has expired and can't be renewed");
    } else {
        tracing::warn!(node.id = id, until, error = %error, "the certificate can't be renewed; retrying");
    }
}

/// The pause after a renewal if the new certificate is due at once: half of its remaining lifetime, so that it does not
/// expire during the pause.
fn pause_after_renewal(not_after: SystemTime, now: SystemTime) -> Duration {
    (not_after.duration_since(now).unwrap_or_default() / 2).max(MIN_PAUSE)
}

/// Requests a certificate for a new key from one manager after the other, and makes it the current one.
async fn request_from_any(holder: &Holder, managers: &[String]) -> Result<std::sync::Arc<Identity>, RenewalFailure> {
    let (mut last, mut unknown_ca) = (RenewalFailure::NoManagerKnown, None);
    for address in managers {
        match request_from(holder, address).await {
            Ok(identity) => return replace_identity(holder, identity).await,
            // A quorum has confirmed this, so the other managers would give the same answer.
            Err(error @ RenewalFailure::Removed { .. }) => return Err(error),
            Err(error @ RenewalFailure::UnknownCa { .. }) => unknown_ca = Some(error),
            Err(error) => last = error,
        }
    }
    Err(unknown_ca.unwrap_or(last))
}

/// Signs a new certificate for this node.
async fn self_sign(
    holder: &Holder,
    (issuer, lifetime): &Authority,
) -> Result<std::sync::Arc<Identity>, RenewalFailure> {
    let identity = Identity::issue(issuer, &holder.current().subject, *lifetime, holder.clock())?;
    replace_identity(holder, identity).await
}

async fn replace_identity(holder: &Holder, identity: Identity) -> Result<std::sync::Arc<Identity>, RenewalFailure> {
    let blocking = holder.clone();
    let replaced = tokio::task::spawn_blocking(move || blocking.replace(identity)).await;
    replaced.unwrap_or(Err(Error::Mismatch { reason: "writing the certificate to disk was interrupted" }))?;
    Ok(holder.current())
}

async fn request_from(holder: &Holder, address: &str) -> Result<Identity, RenewalFailure> {
    let refused = |reason: String| RenewalFailure::Refused { address: address.to_owned(), reason };
    holder.current().check_expiry(holder.clock().now())?;
    let channel =
        Dialer::new(holder.clone()).channel(address, CONNECT_DEADLINE).map_err(|error| refused(error.to_string()))?;
    let (key_pem, csr) = certificate::request().map_err(Error::from)?;
    let request = IssueCertificateRequest {
        csr: csr.into(),
        now_ns: holder.clock().unix_ns(),
        ..IssueCertificateRequest::default()
    };
    let mut client = CertificateAuthorityClient::new(channel);
    let answer = timeout(ISSUE_DEADLINE, client.issue_certificate(request))
        .await
        .map_err(|_| refused(format!("no answer within {ISSUE_DEADLINE:?}")))?
        .map_err(|status| match (Reason::of(&status), dial::explain(&status)) {
            (Some(Reason::NodeRemoved), _) => {
                RenewalFailure::Removed { address: address.to_owned(), reason: status.message().to_owned() }
            }
            _ if dial::is_unknown_to_manager(&status) => RenewalFailure::UnknownCa { address: address.to_owned() },
            (_, explained) => refused(explained.unwrap_or_else(|| status.message().to_owned())),
        })?
        .into_inner();
    let identity = Identity::new(&answer.root_pem, &answer.chain_pem, &key_pem, holder.clock())?;
    identity.check_expiry(holder.clock().now())?;
    Ok(identity)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::identity::renewal_at;
    use skep_manager::ca::BACKDATE;

    #[test]
    fn renewal_is_due_at_a_fraction_of_the_lifetime_after_issue() {
        let issued = SystemTime::UNIX_EPOCH + Duration::from_secs(1_000_000);
        for (lifetime, fraction, after) in [(100, 0.5, 50), (100, 0.8, 80), (7_776_000, 0.5, 3_888_000), (2, 0.75, 1)] {
            let due = renewal_at(issued - BACKDATE, issued + Duration::from_secs(lifetime), fraction);
            assert_eq!(
                due.duration_since(issued).map(|duration| duration.as_secs()).ok(),
                Some(after),
                "{lifetime} s, {fraction}"
            );
        }
        // The lifetime of a certificate that is not backdated counts as zero, so renewal is due when it expires.
        assert_eq!(renewal_at(issued, issued + Duration::from_secs(10), 0.5), issued + Duration::from_secs(10));
    }

    #[test]
    fn pauses_double_up_to_the_limit() {
        let (first, longest) = (Duration::from_millis(500), Duration::from_secs(60));
        for (failures, limit) in [(1, first), (2, first * 2), (40, longest), (100_000, longest)] {
            let pause = BACKOFF.build().nth(failures - 1);
            assert!(pause.is_some_and(|pause| (limit / 2..=limit).contains(&pause)), "{failures}: {pause:?}");
        }
    }
}
