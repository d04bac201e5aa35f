//! The host names of services.

use skep_model::routes::{DashboardRequest, DashboardService, HttpRoute, LocalCa, RouteSettings};

use crate::{Client, Result, escape};

/// The calls for routes.
#[derive(Debug, Clone, Copy)]
pub struct Routes<'a>(pub(crate) &'a Client);

impl Routes<'_> {
    /// Lists the routes, by host name.
    pub async fn list(self) -> Result<Vec<HttpRoute>> {
        self.0.get("/routes").json().await
    }

    /// Reads the certificate of the CA for names that no public CA signs.
    pub async fn local_ca(self) -> Result<LocalCa> {
        self.0.get("/routes/ca").json().await
    }

    /// Reads the settings of all routes.
    pub async fn settings(self) -> Result<RouteSettings> {
        self.0.get("/routes/settings").json().await
    }

    /// Changes the settings that `change` has.
    pub async fn update_settings(self, change: &RouteSettings) -> Result<()> {
        self.0.post("/routes/settings").body(change).done().await
    }

    /// Serves the dashboard under a host name. The dashboard answers when its service has converged.
    pub async fn publish_dashboard(self, host: &str) -> Result<DashboardService> {
        self.0.post("/page").body(&DashboardRequest { host: host.to_owned() }).json().await
    }

    /// Starts an order for the certificate of a host name.
    pub async fn renew(self, host: &str) -> Result<()> {
        self.0.post(format!("/routes/{}/renew", escape(host))).done().await
    }
}
