//! Orders certificates from an ACME server (RFC 8555). The order, its key and its challenge are in the state before the
//! CA is asked to validate, so every router can answer, and every later leader can continue.

use std::time::{Duration, SystemTime};

use instant_acme::{
    Account, AuthorizationStatus, CertificateIdentifier, ChallengeStatus, ChallengeType, ExternalAccountKey,
    Identifier, NewAccount, NewOrder, Order, OrderStatus, Problem, RetryPolicy,
};
use rcgen::{CertificateParams, DistinguishedName, KeyPair, PublicKeyData};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;
use skep_common::error_chain;
use skep_common::labels::HostName;
use skep_domain::routing::certificates::{self, NewCertificate, OrderFailure, RenewalAdvice};
use skep_domain::routing::settings;
use skep_proto::time::UnixTime;
use skep_proto::v1::{AcmeChallenge, CertificateOrder, HostCertificate, Routing};

use super::records::CertificateStore;
use super::transport::AcmeTransport;
use crate::store;

/// How the CA is polled while it validates or signs.
const POLLING: RetryPolicy = RetryPolicy::new().backoff(1.5).timeout(Duration::from_secs(90));
/// After so many failures in a row, a node that does not confirm the challenge no longer holds up the order.
const MAX_FAILURES_FOR_ROUTERS: u32 = 2;

#[derive(Debug, thiserror::Error)]
enum OrderError {
    #[error(transparent)]
    Acme(#[from] instant_acme::Error),
    #[error(transparent)]
    Client(#[from] reqwest::Error),
    #[error(transparent)]
    Key(#[from] rcgen::Error),
    #[error(transparent)]
    Store(#[from] store::Error),
    #[error("the ACME account could not be stored")]
    Account,
    #[error("the certificate from the CA is damaged, has expired, or is for another key")]
    Unusable,
    /// Never shown: the failure is stored, and gets its text there.
    #[error("the order has failed")]
    Known(OrderFailure),
}

/// The leader's client of the CA.
pub(super) struct AcmeClient<'a> {
    store: CertificateStore<'a>,
    /// Held while an account is looked up or created: CAs allow few new accounts.
    registering: tokio::sync::Mutex<()>,
}

impl<'a> AcmeClient<'a> {
    pub(super) fn new(store: CertificateStore<'a>) -> Self {
        Self { store, registering: tokio::sync::Mutex::default() }
    }

    /// Begins or continues an order, and stores its result.
    pub(super) async fn order(&self, host: &HostName) -> Result<(), store::Error> {
        let (store, routing) = (self.store, settings::stored(&self.store.state()));
        let (result, retry_after) = match AcmeTransport::new(&routing.settings().acme().roots_pem) {
            Ok(transport) => (Box::pin(self.obtain(host, &routing, &transport)).await, transport.retry_after()),
            Err(error) => (Err(error.into()), Duration::ZERO),
        };
        let failure = match result {
            Ok(new) => {
                tracing::info!("the CA has signed a certificate");
                let record =
                    |record: &mut _| certificates::record_success(record, new.clone(), Some(&routing), store.now());
                return store.change(host, record).await;
            }
            Err(OrderError::Store(error)) => return Err(error),
            Err(OrderError::Known(failure)) => failure,
            Err(OrderError::Acme(instant_acme::Error::Api(problem))) => {
                if problem_type(&problem) == "accountDoesNotExist" {
                    store.set_account(&routing, "").await?;
                }
                failure_of(&problem, retry_after)
            }
            Err(error) => OrderFailure::Unreachable(error_chain(&error)),
        };
        tracing::warn!(?failure, "failed to obtain a certificate");
        store.change(host, |record| certificates::record_failure(record, &failure, &routing, store.now())).await
    }

    /// Asks the CA when a certificate should be renewed, and stores the answer.
    pub(super) async fn ask_for_advice(&self, host: &HostName) -> Result<(), store::Error> {
        let advice = Box::pin(self.advice(host)).await.unwrap_or_else(|error| {
            tracing::warn!(error = error_chain(&error), "failed to get the certificate's renewal time from the CA");
            RenewalAdvice::Unknown
        });
        self.store.change(host, |record| certificates::record_advice(record, advice, self.store.now())).await
    }

    async fn advice(&self, host: &HostName) -> Result<RenewalAdvice, OrderError> {
        let state = self.store.state();
        let routing = settings::stored(&state);
        let Some(id) = identifier(&certificates::record(&state, host), &routing) else {
            return Ok(RenewalAdvice::Unsupported);
        };
        let account = self.account(&routing, &AcmeTransport::new(&routing.settings().acme().roots_pem)?).await?;
        let (info, ask_after) = match account.renewal_info(&id).await {
            Err(instant_acme::Error::Unsupported(_)) => return Ok(RenewalAdvice::Unsupported),
            answer => answer?,
        };
        let [start, end] =
            [info.suggested_window.start, info.suggested_window.end].map(|at| SystemTime::from(at).into());
        Ok(RenewalAdvice::Window { start, end, position: rand::random(), ask_after })
    }

    async fn account(&self, routing: &Routing, transport: &AcmeTransport) -> Result<Account, OrderError> {
        let builder = Account::builder_with_http(Box::new(transport.clone()));
        let registering = self.registering.lock().await;
        let newest = settings::stored(&self.store.state());
        let stored =
            if newest.acme_version == routing.acme_version { &newest.acme_account } else { &routing.acme_account };
        if let Ok(credentials) = serde_json::from_str(stored) {
            drop(registering);
            return Ok(builder.from_credentials(credentials).await?);
        }
        let acme = routing.settings().acme();
        let email = (!acme.email.is_empty()).then(|| format!("mailto:{}", acme.email));
        let contact = email.as_deref();
        let new =
            NewAccount { contact: contact.as_slice(), terms_of_service_agreed: true, only_return_existing: false };
        let binding =
            (!acme.eab_key.is_empty()).then(|| ExternalAccountKey::new(acme.eab_key_id.clone(), &acme.eab_key));
        let (account, credentials) =
            builder.create(&new, settings::directory(routing).to_owned(), binding.as_ref()).await?;
        self.store.set_account(routing, &serde_json::to_string(&credentials).map_err(|_| OrderError::Account)?).await?;
        Ok(account)
    }

    async fn obtain(
        &self,
        host: &HostName,
        routing: &Routing,
        transport: &AcmeTransport,
    ) -> Result<NewCertificate, OrderError> {
        let account = self.account(routing, transport).await?;
        let record = certificates::record(&self.store.state(), host);
        let (mut order, key) = match resume(&account, &record, routing).await? {
            Some(open) => open,
            None => (begin(&account, &record, routing).await?, KeyPair::generate()?),
        };
        let history = certificates::history(&record, routing);
        let challenge = open_challenge(&mut order, history.uses_alpn).await?;
        let stored = CertificateOrder {
            url: order.url().to_owned(),
            key_pem: key.serialize_pem(),
            challenge: challenge.as_ref().map(|(_, answer)| answer.clone()),
            acme_version: routing.acme_version,
        };
        self.store.change(host, |record| record.order = Some(stored.clone())).await?;
        if challenge.is_some() {
            let behind = self.store.wait_for_routers().await;
            if !behind.is_empty() && history.failures < MAX_FAILURES_FOR_ROUTERS {
                return Err(OrderError::Known(OrderFailure::Routers(behind.join(", "))));
            }
        }
        if let Err(error) = validate(&mut order, challenge.map(|(kind, _)| kind)).await {
            return Err(rejection(&mut order).await.ok().flatten().map_or(error, OrderError::Known));
        }
        if order.state().status == OrderStatus::Ready {
            let mut params = CertificateParams::new([host.to_string()])?;
            params.distinguished_name = DistinguishedName::new();
            order.finalize_csr(params.serialize_request(&key)?.der()).await?;
        }
        checked(&order.poll_certificate(&POLLING).await?, &key, self.store.now()).ok_or(OrderError::Unusable)
    }
}

/// The stored order with its key, if the CA still has it.
async fn resume(
    account: &Account,
    record: &HostCertificate,
    routing: &Routing,
) -> Result<Option<(Order, KeyPair)>, OrderError> {
    let Some(stored) = record.order.as_ref().filter(|order| order.acme_version == routing.acme_version) else {
        return Ok(None);
    };
    match account.order(stored.url.clone()).await {
        Err(instant_acme::Error::Api(problem)) if matches!(problem.status, Some(403 | 404)) => Ok(None),
        order => Ok(Some((order?, KeyPair::from_pem(&stored.key_pem)?))),
    }
}

/// Creates an order. One that names the certificate which it replaces does not count for the CA's limits (RFC 9773, 5).
async fn begin(account: &Account, record: &HostCertificate, routing: &Routing) -> Result<Order, instant_acme::Error> {
    let names = [Identifier::Dns(record.id.clone())];
    if let Some(replaced) = identifier(record, routing) {
        match account.new_order(&NewOrder::new(&names).replaces(replaced)).await {
            Err(instant_acme::Error::Unsupported(_)) => {}
            // Another order has replaced it already, or it belongs to another account.
            Err(instant_acme::Error::Api(problem))
                if matches!(problem_type(&problem), "alreadyReplaced" | "conflict" | "unauthorized" | "malformed") => {}
            order => return order,
        }
    }
    account.new_order(&NewOrder::new(&names)).await
}

/// The challenge that routers have to answer. `None`: the CA has decided about the name already.
async fn open_challenge(
    order: &mut Order,
    prefers_alpn: bool,
) -> Result<Option<(ChallengeType, AcmeChallenge)>, instant_acme::Error> {
    let mut authorizations = order.authorizations();
    let first = authorizations.next().await.transpose()?;
    let Some(mut authorization) = first.filter(|first| first.status == AuthorizationStatus::Pending) else {
        return Ok(None);
    };
    let mut kinds = [ChallengeType::Http01, ChallengeType::TlsAlpn01];
    kinds.rotate_left(usize::from(prefers_alpn));
    let offered = kinds.into_iter().find(|kind| authorization.challenges.iter().any(|offer| offer.r#type == *kind));
    let challenge = match offered {
        Some(kind) => authorization.challenge(kind),
        None => None,
    };
    let challenge = challenge.ok_or(instant_acme::Error::Unsupported("the challenges HTTP-01 and TLS-ALPN-01"))?;
    let key_authorization = challenge.key_authorization().as_str().to_owned();
    Ok(Some((challenge.r#type.clone(), AcmeChallenge { token: challenge.token.clone(), key_authorization })))
}

/// Asks the CA to validate, unless an earlier leader has done that.
async fn announce(order: &mut Order, kind: ChallengeType) -> Result<(), instant_acme::Error> {
    let mut authorizations = order.authorizations();
    let Some(mut authorization) = authorizations.next().await.transpose()? else { return Ok(()) };
    let is_open = authorization.refresh().await?.status == AuthorizationStatus::Pending;
    match authorization.challenge(kind).filter(|challenge| is_open && challenge.status == ChallengeStatus::Pending) {
        Some(mut challenge) => challenge.set_ready().await,
        None => Ok(()),
    }
}

/// Announces the open challenge, and waits until the order is ready.
async fn validate(order: &mut Order, challenge: Option<ChallengeType>) -> Result<(), OrderError> {
    if let Some(kind) = challenge {
        announce(order, kind).await?;
    }
    if order.state().status == OrderStatus::Pending {
        order.poll_ready(&POLLING).await?;
    }
    if order.state().status == OrderStatus::Invalid {
        let detail = "the CA marked the certificate order as invalid".to_owned();
        return Err(OrderError::Known(OrderFailure::Refused { detail, retry_after: Duration::ZERO }));
    }
    Ok(())
}

/// Why the CA has rejected the challenge, if it has. The same problem may have come as the answer to the announcement
/// or to a poll, but its type does not tell it from a refusal of the account.
async fn rejection(order: &mut Order) -> Result<Option<OrderFailure>, instant_acme::Error> {
    let mut authorizations = order.authorizations();
    let Some(mut authorization) = authorizations.next().await.transpose()? else { return Ok(None) };
    let problem = authorization.refresh().await?.challenges.iter().find_map(|challenge| challenge.error.clone());
    Ok(problem.map(|problem| match problem_type(&problem) {
        "caa" => failure_of(&problem, Duration::ZERO),
        _ => OrderFailure::Challenge(problem.detail.unwrap_or_default()),
    }))
}

fn failure_of(problem: &Problem, retry_after: Duration) -> OrderFailure {
    let detail = problem.detail.clone().unwrap_or_else(|| problem.to_string());
    match problem_type(problem) {
        "serverInternal" | "badNonce" if retry_after.is_zero() => OrderFailure::Unreachable(detail),
        _ => OrderFailure::Refused { detail, retry_after },
    }
}

/// The last word of `urn:ietf:params:acme:error:badNonce`.
fn problem_type(problem: &Problem) -> &str {
    problem.r#type.as_deref().and_then(|urn| urn.rsplit(':').next()).unwrap_or_default()
}

/// How the current CA knows the present certificate of a name.
fn identifier(record: &HostCertificate, routing: &Routing) -> Option<CertificateIdentifier<'static>> {
    let signed = record.signed.as_ref().filter(|signed| signed.directory == settings::directory(routing))?;
    let leaf = CertificateDer::from_pem_slice(signed.pem.as_bytes()).ok()?;
    CertificateIdentifier::try_from(&leaf).ok().map(CertificateIdentifier::into_owned)
}

/// The chain with its key, if it may replace a certificate that works.
fn checked(chain: &str, key: &KeyPair, now: UnixTime) -> Option<NewCertificate> {
    let der = CertificateDer::from_pem_slice(chain.as_bytes()).ok()?;
    let (_, leaf) = x509_parser::parse_x509_certificate(&der).ok()?;
    let expires = UnixTime::from(SystemTime::from(leaf.validity().not_after.to_datetime()));
    let pem = format!("{}\n{}", chain.trim_end(), key.serialize_pem());
    (expires > now && leaf.public_key().raw == key.subject_public_key_info()).then_some(NewCertificate { pem, expires })
}
