//! The state of the resolvers that use TLS, for `svcnet status`.

use svcnet_runtime::feature::{Feature, Problem, ProblemId};

use super::Forwarder;
use super::exchange::ExchangeError;
use super::tls::TlsError;

/// The limit on the states, and on the problems, in a report.
const REPORTED_MAX: usize = 20;

impl Forwarder {
    /// Completes when the report of this forwarder or of one for a custom zone may have changed.
    pub(crate) async fn health_changed(&self) {
        self.inner.health_changed.notified().await;
    }

    pub(crate) fn notify_health_changed(&self) {
        self.inner.health_changed.notify_one();
    }

    /// Adds this forwarder's resolvers to the report of a node.
    pub(crate) fn add_to_report(&self, node: &str, report: &mut Feature) {
        for upstream in self.inner.upstreams.load().iter() {
            let resolver = &upstream.resolver;
            if !resolver.uses_tls() {
                continue;
            }

            let Some(error) = upstream.fault() else {
                if report.states.len() < REPORTED_MAX {
                    report
                        .states
                        .push(format!("DNS queries are forwarded to {resolver}"));
                }
                continue;
            };

            if report.problems.len() < REPORTED_MAX {
                report.problems.push(Problem::new(
                    ProblemId::DnsResolverFailed,
                    ("Node", node),
                    format!("{node}: the resolver {resolver} fails: {error}"),
                    remedy(&error),
                ));
            }
        }
    }
}

fn remedy(error: &ExchangeError) -> &'static str {
    match error {
        ExchangeError::Tls(TlsError::Protocol(rustls::Error::InvalidCertificate(_))) => {
            "check the node's clock, the server name (tls_servername or %NAME) and the CA (tls or \
             --upstream-dns-ca-file)"
        }
        _ => "check that the resolver serves DNS over TLS at that port, and that the node reaches it",
    }
}
