//! The parts of the Gateway API that are evaluated for each request: matches, filters and host names.

pub mod backend_ref;
pub mod cors;
pub(crate) mod fields;
pub mod matches;
pub mod redirect;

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

/// Whether a hostname, which may be a wildcard for any number of labels, includes another one.
pub fn covers(wide: &str, narrow: &str) -> bool {
    let suffix = wide.strip_prefix('*');
    wide.is_empty()
        || wide == narrow
        || suffix.is_some_and(|suffix| narrow.len() > suffix.len() && narrow.ends_with(suffix))
}
