//! The host names of services: `/routes`.

use std::fmt;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// An address of a service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "PascalCase", default)]
pub struct HttpRoute {
    /// Scheme, host name and path prefix.
    #[serde(rename = "URL")]
    pub url: String,
    /// The host name alone.
    pub host: String,
    /// The URL to which requests are redirected.
    pub redirects_to: Option<String>,
    /// The name of the service.
    pub service: String,
    /// Its id.
    #[serde(rename = "ServiceID")]
    pub service_id: String,
    /// Its stack; empty: none.
    pub stack: String,
    /// The tasks that get requests.
    pub ready_tasks: u64,
    /// Absent for plain HTTP.
    pub certificate: Option<RouteCertificate>,
    /// Why the address does not work, or soon will not.
    pub problems: Vec<String>,
}

/// The certificate of a host name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "PascalCase")]
pub struct RouteCertificate {
    /// Where it comes from.
    pub source: CertificateSource,
    /// The name of the secret, or the directory of the ACME server that has signed.
    pub issuer: String,
    /// The end of its validity. Absent: there is no certificate yet.
    pub expires_at: Option<String>,
    /// When the managers order the next one.
    pub renews_at: Option<String>,
    /// They are ordering one now.
    pub ordering: bool,
}

/// Where a certificate comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum CertificateSource {
    /// The swarm's CA for names that no public CA signs.
    Local,
    /// An ACME server.
    Acme,
    /// A secret of the user.
    Secret,
}

/// The swarm's CA for names that no public CA signs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "PascalCase")]
pub struct LocalCa {
    /// Its certificate in PEM format.
    pub certificate: String,
}

/// The settings of all routes. In a change, absent fields stay as they are, and empty ones return to their defaults.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "PascalCase", default)]
pub struct RouteSettings {
    /// The URL of the ACME server's directory.
    pub acme_directory: Option<String>,
    /// The contact of the account there.
    pub acme_email: Option<String>,
    /// Certificates in PEM format that are trusted for connections to that server, in the place of the system's.
    pub acme_roots: Option<String>,
    /// The existing account at a CA that demands one.
    pub external_account: Option<ExternalAccount>,
    /// The subnets from which `X-Forwarded-*` headers and the PROXY protocol are accepted.
    pub trusted_proxies: Option<Vec<String>>,
    /// Whether routers log each request.
    pub access_log: Option<bool>,
    /// Whether only nodes with the label `skep.router=true` run a router.
    pub labelled_nodes_only: Option<bool>,
    /// An IPv4 address that one node with a healthy router has at a time.
    #[serde(rename = "FloatingAddress")]
    pub floating_ip: Option<String>,
    /// The name of the node that has this address now. Ignored in a change.
    pub floating_node: Option<String>,
}

/// An external account binding (RFC 8555, 7.3.4).
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "PascalCase", default)]
pub struct ExternalAccount {
    /// The id of the key.
    #[serde(rename = "KeyID")]
    pub key_id: String,
    /// The key in base64url. Empty in answers.
    pub key: String,
}

impl fmt::Debug for ExternalAccount {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ExternalAccount").field("key_id", &self.key_id).finish_non_exhaustive()
    }
}

/// The body of `POST /page`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "PascalCase", default)]
pub struct DashboardRequest {
    /// The host name under which the routers serve the dashboard.
    pub host: String,
}

/// The service that serves the dashboard.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "PascalCase", default)]
pub struct DashboardService {
    /// The id of the service.
    #[serde(rename = "ID")]
    pub id: String,
    /// The number of its revision with this name, starting at 1.
    pub revision: u64,
}
