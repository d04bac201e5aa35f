//! Decides when a client's connection has been silent for too long.
//!
//! Requests only set flags, and one timer for each connection reads them. hyper has no timeout for a client that does
//! not read, and one for both idle connections and slow heads.

use std::time::Duration;

use crate::limits::Limits;
use crate::rules::framing::Framing;

/// What happens on a connection.
#[derive(Default)]
pub(super) struct Activity {
    /// `None` for HTTP/2.
    pub(super) framing: Option<Framing>,
    /// All requests so far.
    pub(super) requests: u64,
    /// Requests whose response is not complete.
    pub(super) open: usize,
    /// Responses that wait until the client has read their last part.
    pub(super) unread: usize,
    /// Requests that ended without a response, less the later ones with a response.
    pub(super) cancelled: usize,
    /// Whether a response has made progress since the last check.
    pub(super) has_moved: bool,
    /// Whether all bytes of the complete responses were written.
    pub(super) is_flushed: bool,
    /// Whether written bytes of an HTTP/1 connection wait for space in the socket.
    pub(super) is_blocked: bool,
    silent_for: Duration,
    head_for: Duration,
}

/// What to do with a connection.
pub(super) enum Liveness {
    Keep,
    /// Tell the client, and finish what was begun.
    Finish,
    Cut,
}

impl Activity {
    /// Whether all HTTP/1 requests were received and answered completely.
    pub(super) fn is_between_requests(&self) -> bool {
        let last = self.framing.as_ref().zip(self.requests.checked_sub(1));
        self.open == 0 && self.is_flushed && last.is_some_and(|(framing, request)| framing.ends_with(request))
    }

    /// Call at each `interval`. `is_unwelcome`: the router is replaced, or has few connections left.
    pub(super) fn check(&mut self, interval: Duration, limits: &Limits, is_unwelcome: bool) -> Liveness {
        if std::mem::take(&mut self.has_moved) || (self.open > 0 && self.unread == 0 && !self.is_blocked) {
            (self.silent_for, self.head_for) = (Duration::ZERO, Duration::ZERO);
            return Liveness::Keep;
        }
        self.silent_for += interval;
        if self.open > 0 {
            return if self.silent_for >= limits.client_stall { Liveness::Cut } else { Liveness::Keep };
        }
        let is_within_head = self.framing.as_ref().is_some_and(Framing::is_within_request);
        if is_within_head {
            self.head_for += interval;
        }
        let idle = if is_unwelcome || self.requests == 0 { limits.head } else { limits.idle };
        // The end of the last response may still be on its way.
        let grace = if self.requests == 0 { limits.head } else { limits.client_stall };
        if self.head_for > limits.head || self.silent_for >= idle + grace {
            Liveness::Cut
        } else if self.silent_for >= idle && !is_within_head {
            Liveness::Finish
        } else {
            Liveness::Keep
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_response_that_waits_for_its_task_ends_only_if_the_socket_is_full() {
        let limits = Limits::new(1);
        let check = |is_blocked| {
            Activity { open: 1, is_blocked, ..Activity::default() }.check(limits.client_stall, &limits, false)
        };
        assert!(matches!(check(false), Liveness::Keep));
        assert!(matches!(check(true), Liveness::Cut));
    }
}
