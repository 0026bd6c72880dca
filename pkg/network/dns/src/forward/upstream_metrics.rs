//! The metrics of one upstream, under CoreDNS's names. They exist as long as a forwarder uses the upstream.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use hickory_server::net::xfer::Protocol;
use svcnet_runtime::histogram::Histogram;
use svcnet_runtime::ops::series::{Counter, Labels};
use svcnet_sync::Mutex;

use crate::stats::DURATION_BUCKETS;

/// The label that names CoreDNS's plugin for upstreams.
const PROXY_NAME: (&str, &str) = ("proxy_name", "forward");

/// The metrics of all upstreams. They are shared, so that the counters survive when a change of the custom
/// entries replaces their forwarders.
static BY_ADDRESS: Mutex<BTreeMap<SocketAddr, Weak<UpstreamMetrics>>> = Mutex::new(BTreeMap::new());

/// The series of one upstream. Each is registered on first use.
#[derive(Debug, Default)]
pub(super) struct UpstreamMetrics {
    to: String,
    requests: OnceLock<Counter>,
    /// By response code, or by reason for the failure.
    outcomes: Mutex<BTreeMap<&'static str, (Counter, Histogram)>>,
    udp_connections: OnceLock<Counter>,
    tcp_connections: OnceLock<Counter>,
    tls_connections: OnceLock<Counter>,
    probe_failures: OnceLock<[Counter; 2]>,
}

impl UpstreamMetrics {
    pub(super) fn of(address: SocketAddr) -> Arc<Self> {
        let mut all = BY_ADDRESS.lock();
        if let Some(known) = all.get(&address).and_then(Weak::upgrade) {
            return known;
        }

        let metrics = Arc::new(Self {
            to: address.to_string(),
            ..Self::default()
        });
        all.retain(|_, other| other.strong_count() > 0);
        all.insert(address, Arc::downgrade(&metrics));
        metrics
    }

    /// Records a query. `rcode` is the response code or the reason for a failure.
    pub(super) fn record_query(&self, rcode: &'static str, time: Duration) {
        let to = ("to", self.to.as_str());
        self.requests
            .get_or_init(|| counter("coredns_forward_requests_total", &[to]))
            .increment(1);

        let mut outcomes = self.outcomes.lock();
        let (responses, times) = outcomes.entry(rcode).or_insert_with(|| {
            let labels = Labels::new(&[PROXY_NAME, to, ("rcode", rcode)]);
            (
                counter("coredns_forward_responses_total", &[to, ("rcode", rcode)]),
                Histogram::open(
                    "coredns_proxy_request_duration_seconds",
                    &labels,
                    DURATION_BUCKETS,
                ),
            )
        });
        responses.increment(1);
        times.record(time.as_secs_f64());
    }

    /// Records a connection without TLS. Those are never reused, hence always a cache miss.
    pub(super) fn record_connection(&self, protocol: Protocol) {
        let connections = match protocol {
            Protocol::Udp => &self.udp_connections,
            _ => &self.tcp_connections,
        };
        self.count_connection(connections, protocol.as_str());
    }

    pub(super) fn record_tls_connection(&self) {
        self.count_connection(&self.tls_connections, "tcp-tls");
    }

    fn count_connection(&self, connections: &OnceLock<Counter>, protocol: &str) {
        let labels = [PROXY_NAME, ("to", &self.to), ("proto", protocol)];
        connections
            .get_or_init(|| counter("coredns_proxy_conn_cache_misses_total", &labels))
            .increment(1);
    }

    pub(super) fn record_probe_failure(&self) {
        let to = ("to", self.to.as_str());
        let counters = self.probe_failures.get_or_init(|| {
            [
                counter("coredns_proxy_healthcheck_failures_total", &[PROXY_NAME, to]),
                counter("coredns_forward_healthcheck_failures_total", &[to]),
            ]
        });

        for counter in counters {
            counter.increment(1);
        }
    }
}

fn counter(name: &'static str, labels: &[(&str, &str)]) -> Counter {
    Counter::open(name, &Labels::new(labels))
}

#[cfg(test)]
mod tests {
    use svcnet_runtime::ops::series::render;

    use super::*;

    #[test]
    fn series_outlive_a_forwarder_but_not_their_upstream() {
        let address = "192.0.2.77:53".parse().unwrap();
        let old = UpstreamMetrics::of(address);
        old.record_query("NOERROR", Duration::ZERO);
        old.record_connection(Protocol::Udp);
        old.record_probe_failure();

        let new = UpstreamMetrics::of(address);
        drop(old);
        assert!(render().contains("coredns_forward_requests_total{to=\"192.0.2.77:53\"} 1\n"));

        drop(new);
        assert!(!render().contains("192.0.2.77"));
    }
}
