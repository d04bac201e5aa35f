//! The settings that all routes have in common.

use std::net::Ipv4Addr;
use std::sync::Arc;

use ipnet::IpNet;
use skep_common::Hinted;
use skep_common::labels::ROUTER;
use skep_proto::v1::{AcmeSettings, Node, Routing, RoutingView, UpdateRoutingRequest};
use skep_state::State;

pub use super::record::stored;
use super::table::RouteTable;
use super::{floating, secrets};

/// The directory of Let's Encrypt.
const DEFAULT_DIRECTORY: &str = "https://acme-v02.api.letsencrypt.org/directory";
/// Routers compare each connection with all trusted subnets. Large CDNs publish up to 200.
const MAX_PROXIES: usize = 256;
/// The longest URL, address or key.
const MAX_TEXT: usize = 1024;

/// Why settings are refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SettingsError {
    /// A value has the wrong form.
    #[error("invalid {setting}: use {expected}")]
    Invalid {
        /// What the value is for.
        setting: &'static str,
        /// The right form.
        expected: &'static str,
    },
    /// The host names would stop working.
    #[error(
        "{}",
        Hinted::new(
            format!("no node has the label {ROUTER}=true, so none would serve the host names"),
            format!("label a node first: skep node update --label-add {ROUTER}=true NODE")
        )
    )]
    NoRouter,
}

/// The URL of the CA's directory.
pub fn directory(routing: &Routing) -> &str {
    Some(routing.settings().acme().directory.as_str()).filter(|url| !url.is_empty()).unwrap_or(DEFAULT_DIRECTORY)
}

/// The settings for clients.
pub fn view(state: &State) -> RoutingView {
    let routing = stored(state);
    let mut settings = routing.settings().clone();
    let acme = settings.acme.get_or_insert_default();
    directory(&routing).clone_into(&mut acme.directory);
    acme.eab_key.clear();
    RoutingView {
        settings: Some(settings),
        local_ca_pem: routing.local_ca_pem.clone(),
        floating_ip: floating::of(state).unwrap_or_default().address,
        floating_node: floating::holder(state).unwrap_or_default(),
    }
}

/// The record with changed settings. Other settings for the CA need another account, and end the back-off of failed
/// orders.
///
/// # Errors
/// A value is not valid, or no router would remain.
pub fn updated(state: &State, request: UpdateRoutingRequest) -> Result<Routing, SettingsError> {
    let is_labelled = |node: &Arc<Node>| node.spec().wants_router() == Some(true);
    if request.labelled_nodes_only == Some(true) && !state.nodes().any(is_labelled) && !RouteTable::of(state).is_empty()
    {
        return Err(SettingsError::NoRouter);
    }
    let mut routing = Arc::unwrap_or_clone(stored(state));
    let old = routing.settings().acme().clone();
    let acme = AcmeSettings {
        directory: request.acme_directory.unwrap_or(old.directory),
        email: request.acme_email.unwrap_or(old.email),
        roots_pem: request.acme_roots_pem.unwrap_or(old.roots_pem),
        eab_key: if request.eab_key_id.is_some() { request.eab_key } else { old.eab_key },
        eab_key_id: request.eab_key_id.unwrap_or(old.eab_key_id),
    };
    check_acme(&acme)?;
    if acme != *routing.settings().acme() {
        routing.acme_version += 1;
        routing.acme_account.clear();
    }
    let settings = routing.settings.get_or_insert_default();
    settings.acme = Some(acme);
    settings.labelled_nodes_only = request.labelled_nodes_only.unwrap_or(settings.labelled_nodes_only);
    let router = settings.router.get_or_insert_default();
    router.access_log = request.access_log.unwrap_or(router.access_log);
    if let Some(proxies) = request.trusted_proxies {
        router.trusted_proxies = subnets(&proxies.subnets)?;
    }
    if let Some(address) = request.floating_ip.filter(|address| !address.is_empty() || routing.floating.is_some()) {
        if !address.is_empty() {
            check_floating(state, &address)?;
        }
        // The voters stay, because their promises may still be in force.
        routing.floating.get_or_insert_default().address = address;
    }
    Ok(routing)
}

fn check_floating(state: &State, text: &str) -> Result<(), SettingsError> {
    let is_free = |address: Ipv4Addr| {
        let is_unicast = (1..224).contains(&address.octets()[0]) && !address.is_loopback();
        is_unicast && !state.nodes().any(|node| crate::nodes::addresses(node).contains(&address.into()))
    };
    if !text.parse().is_ok_and(is_free) {
        let expected = "an IPv4 address that no node has, such as 192.168.1.100";
        return Err(SettingsError::Invalid { setting: "floating IP", expected });
    }
    Ok(())
}

fn check_acme(
    AcmeSettings { directory, email, roots_pem, eab_key_id, eab_key }: &AcmeSettings,
) -> Result<(), SettingsError> {
    let is_plain = |text: &str| text.len() <= MAX_TEXT && text.bytes().all(|byte| byte.is_ascii_graphic());
    let is_url = is_plain(directory) && directory.strip_prefix("https://").is_some_and(|rest| !rest.is_empty());
    let is_email =
        is_plain(email) && email.split_once('@').is_some_and(|(user, at)| !user.is_empty() && at.contains('.'));
    let is_binding = is_plain(eab_key_id) && eab_key.len() <= MAX_TEXT && eab_key_id.is_empty() == eab_key.is_empty();
    let checks = [
        (directory.is_empty() || is_url, "ACME directory", "a URL that begins with https://"),
        (email.is_empty() || is_email, "email address", "one such as admin@example.com"),
        (
            roots_pem.is_empty() || secrets::is_bundle(roots_pem),
            "root of the ACME server",
            "at most 32 KiB of certificates in PEM format",
        ),
        (is_binding, "external account binding", "the id and the key that the CA has given"),
    ];
    match checks.into_iter().find(|(is_valid, ..)| !is_valid) {
        Some((_, setting, expected)) => Err(SettingsError::Invalid { setting, expected }),
        None => Ok(()),
    }
}

fn subnets(texts: &[String]) -> Result<Vec<String>, SettingsError> {
    let parse = |text: &String| text.parse().ok().or_else(|| text.parse::<std::net::IpAddr>().ok().map(IpNet::from));
    let parsed: Option<Vec<String>> = texts.iter().map(|text| Some(parse(text)?.trunc().to_string())).collect();
    parsed.filter(|subnets| subnets.len() <= MAX_PROXIES).ok_or(SettingsError::Invalid {
        setting: "trusted proxies",
        expected: "at most 256 subnets, such as 10.0.0.0/8,fd00::/8",
    })
}
