//! The parts of the Gateway API that are evaluated for each request: matches, filters and host names.

pub(crate) mod auth_filter;
pub mod backend_ref;
pub mod cors;
pub mod matches;
pub mod redirect;

pub use svcnet_model::read::gateway::covers;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Protocol {
    Http,
    Https,
    /// TLS that the backends terminate.
    Passthrough,
    /// TLS that svcnet terminates, for any application protocol.
    Tls,
    /// Forwarded to pods by the kernel.
    Tcp,
    Udp,
    Unsupported,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum RouteKind {
    Http,
    Grpc,
    Tls,
    Tcp,
    Udp,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum AltName {
    Hostname(String),
    Uri(String),
}
