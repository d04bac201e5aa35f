//! What routers and managers have to agree on in the reports about requests.

use std::time::Duration;

use crate::v1::{FailedCheck, Regression, RequestFault};

impl RequestFault {
    /// The failures at all routers together that show that a route fails.
    pub const ENOUGH_FAILURES: u32 = 3;
    /// The time between the first failure and the report. An occasional error is followed by a success sooner.
    pub const DELAY: Duration = Duration::from_secs(5);
    /// A report ends if the route gets no request for this time.
    pub const LIFETIME: Duration = Duration::from_mins(3);
}

impl Regression {
    /// `GET /cart returns 500`, or for the status 0 `GET /cart gets no response`. A redirect fails only as a loop.
    pub fn describe(route: &str, status: u32) -> String {
        match status {
            0 => format!("{route} gets no response"),
            300..400 => format!("{route} returns {status} in a redirect loop"),
            status => format!("{route} returns {status}"),
        }
    }

    /// The check that its subject fails.
    pub fn failed_check(&self) -> FailedCheck {
        FailedCheck::of_status(self.status)
    }
}
