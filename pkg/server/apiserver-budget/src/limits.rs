//! The configurable limits of requests.

use std::time::Duration;

/// Limits on concurrent requests and their duration.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// Requests in flight per client, without watches (`--max-requests-inflight`).
    pub requests_max: usize,
    /// Watches per client (`--max-watches`).
    pub watches_max: usize,
    /// Timeout for requests other than watches (`--request-timeout`).
    pub request_max: Duration,
    /// How long a client may leave a response unread, or stay silent on a new connection, before it is
    /// disconnected.
    pub unread_max: Duration,
}

impl Default for Limits {
    /// kube-apiserver's defaults, except that its 400 requests are for all clients together.
    fn default() -> Self {
        Self {
            requests_max: 400,
            watches_max: 4000,
            request_max: Duration::from_secs(60),
            unread_max: Duration::from_secs(30),
        }
    }
}
