//! Metrics, under CoreDNS's names where they exist, so that dashboards and alerts keep working.

use std::net::SocketAddr;
use std::time::Duration;

use hickory_server::net::xfer::Protocol;
use metrics::{Counter, counter};
use svcnet_runtime::histogram::{Histogram, Pending};

use crate::wire::{Rcode, RecordType};

/// The zone of the queried name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Domain {
    Cluster,
    Other,
}

/// Kind of a cached answer, in CoreDNS's terms.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CacheHit {
    Success,
    /// A negative response.
    Denial,
}

/// Record types with their own label value. All others share one.
const TYPES: [RecordType; 11] = [
    RecordType::A,
    RecordType::AAAA,
    RecordType::SRV,
    RecordType::PTR,
    RecordType::TXT,
    RecordType::CNAME,
    RecordType::NS,
    RecordType::SOA,
    RecordType::MX,
    RecordType::HTTPS,
    RecordType::ANY,
];
/// CoreDNS's buckets for durations, in seconds.
pub(crate) const DURATION_BUCKETS: &[f64] = &[
    0.00025, 0.0005, 0.001, 0.002, 0.004, 0.008, 0.016, 0.032, 0.064, 0.128, 0.256, 0.512, 1.024, 2.048,
    4.096, 8.192,
];
/// CoreDNS's buckets for message sizes, in bytes.
const SIZE_BUCKETS: &[f64] = &[
    0.0, 100.0, 200.0, 300.0, 400.0, 511.0, 1023.0, 2047.0, 4095.0, 8291.0, 16e3, 32e3, 48e3, 64e3,
];
const RCODES: [Rcode; 7] = [
    Rcode::NoError,
    Rcode::FormErr,
    Rcode::ServFail,
    Rcode::NxDomain,
    Rcode::NotImp,
    Rcode::Refused,
    Rcode::BadVers,
];

/// Counts the answers of one thread in plain integers, and adds them to the metrics once per batch. Arrays of
/// two are indexed by [`Domain`], unless noted otherwise.
pub(crate) struct Counters {
    server: String,
    cluster: String,
    protocol: Protocol,
    family: &'static str,
    requests: [[BufferedCounter; TYPES.len() + 1]; 2],
    responses: [[BufferedCounter; RCODES.len()]; 2],
    dropped: BufferedCounter,
    /// Cache hits, indexed by [`CacheHit`].
    cache_hits: [BufferedCounter; 2],
    cache_misses: BufferedCounter,
    /// The zone of the last response.
    last: Domain,
    /// Responses whose duration is not recorded yet.
    untimed: [u32; 2],
    times: [Pending; 2],
    request_sizes: [Pending; 2],
    response_sizes: [Pending; 2],
}

#[derive(Default)]
struct BufferedCounter {
    pending: u64,
    counter: Option<Counter>,
}

impl BufferedCounter {
    fn flush(&mut self, register: impl FnOnce() -> Counter) {
        if self.pending > 0 {
            self.counter.get_or_insert_with(register).increment(self.pending);
            self.pending = 0;
        }
    }
}

impl Counters {
    pub(crate) fn new(address: SocketAddr, cluster: String, protocol: Protocol) -> Self {
        Self {
            server: format!("dns://{address}"),
            cluster,
            protocol,
            family: if address.is_ipv4() { "1" } else { "2" },
            requests: Default::default(),
            responses: Default::default(),
            dropped: BufferedCounter::default(),
            cache_hits: Default::default(),
            cache_misses: BufferedCounter::default(),
            last: Domain::Other,
            untimed: [0; 2],
            times: [DURATION_BUCKETS, DURATION_BUCKETS].map(Pending::new),
            request_sizes: [SIZE_BUCKETS, SIZE_BUCKETS].map(Pending::new),
            response_sizes: [SIZE_BUCKETS, SIZE_BUCKETS].map(Pending::new),
        }
    }

    pub(crate) fn record_request(&mut self, domain: Domain, record_type: RecordType) {
        let index = TYPES
            .iter()
            .position(|t| *t == record_type)
            .unwrap_or(TYPES.len());
        self.requests[domain as usize][index].pending += 1;
    }

    pub(crate) fn record_response(&mut self, domain: Domain, rcode: Rcode) {
        let index = RCODES.iter().position(|r| *r == rcode).unwrap_or_default();
        self.responses[domain as usize][index].pending += 1;
        self.untimed[domain as usize] += 1;
        self.last = domain;
    }

    /// Records the lengths of the last query and its response.
    pub(crate) fn record_sizes(&mut self, request: usize, response: usize) {
        let domain = self.last as usize;
        self.request_sizes[domain].record(request as f64, 1);
        self.response_sizes[domain].record(response as f64, 1);
    }

    /// Records the duration of all responses since the last call: the responses of a batch are sent together.
    pub(crate) fn record_duration(&mut self, time: Duration) {
        for (times, count) in self.times.iter_mut().zip(&mut self.untimed) {
            times.record(time.as_secs_f64(), std::mem::take(count));
        }
    }

    /// Records a response that had to wait for an upstream.
    pub(crate) fn record_forwarded(
        &mut self,
        domain: Domain,
        rcode: Rcode,
        request: usize,
        response: usize,
        time: Duration,
    ) {
        self.record_response(domain, rcode);
        self.record_sizes(request, response);
        self.record_duration(time);
        self.flush();
    }

    /// Records a cache hit or miss.
    pub(crate) fn record_cache_lookup(&mut self, found: Option<CacheHit>) {
        match found {
            Some(cached) => self.cache_hits[cached as usize].pending += 1,
            None => self.cache_misses.pending += 1,
        }
    }

    pub(crate) fn record_dropped(&mut self) {
        self.dropped.pending += 1;
    }

    pub(crate) fn flush(&mut self) {
        let proto = self.protocol.as_str();
        for (domain, counters) in self.requests.iter_mut().enumerate() {
            for (index, buffered) in counters.iter_mut().enumerate() {
                buffered.flush(|| {
                    let kind = TYPES.get(index).and_then(|t| t.mnemonic()).unwrap_or("other");
                    let zone = zone(domain, &self.cluster);
                    counter!(
                        "coredns_dns_requests_total",
                        "server" => self.server.clone(),
                        "zone" => zone,
                        "proto" => proto,
                        "family" => self.family,
                        "type" => kind
                    )
                });
            }
        }

        for (domain, counters) in self.responses.iter_mut().enumerate() {
            for (index, buffered) in counters.iter_mut().enumerate() {
                buffered.flush(|| {
                    let rcode = RCODES.get(index).map_or("", |r| r.as_str());
                    let zone = zone(domain, &self.cluster);
                    counter!(
                        "coredns_dns_responses_total",
                        "server" => self.server.clone(),
                        "zone" => zone,
                        "rcode" => rcode
                    )
                });
            }
        }

        let server = &self.server;
        let cluster = &self.cluster;

        for (domain, times) in self.times.iter_mut().enumerate() {
            times.flush(|bounds| {
                let labels = [("server", server.as_str()), ("zone", &zone(domain, cluster))];
                Histogram::new("coredns_dns_request_duration_seconds", &labels, bounds)
            });
        }

        for (name, sizes) in [
            ("coredns_dns_request_size_bytes", &mut self.request_sizes),
            ("coredns_dns_response_size_bytes", &mut self.response_sizes),
        ] {
            for (domain, sizes) in sizes.iter_mut().enumerate() {
                sizes.flush(|bounds| {
                    let zone = zone(domain, cluster);
                    let labels = [("server", server.as_str()), ("zone", &zone), ("proto", proto)];
                    Histogram::new(name, &labels, bounds)
                });
            }
        }

        for (buffered, kind) in self.cache_hits.iter_mut().zip(["success", "denial"]) {
            buffered.flush(|| {
                counter!(
                    "coredns_cache_hits_total",
                    "server" => server.clone(),
                    "type" => kind,
                    "zones" => "."
                )
            });
        }
        self.cache_misses
            .flush(|| counter!("coredns_cache_misses_total", "server" => server.clone(), "zones" => "."));
        self.dropped
            .flush(|| counter!("svcnet_dns_dropped_total", "server" => server.clone(), "proto" => proto));
    }
}

fn zone(domain: usize, cluster: &str) -> String {
    if domain == Domain::Cluster as usize {
        cluster.to_string()
    } else {
        ".".to_string()
    }
}

pub(crate) fn set_cache_entries(positive: usize, negative: usize) {
    for (kind, count) in [("success", positive), ("denial", negative)] {
        metrics::gauge!("coredns_cache_entries", "type" => kind, "zones" => ".").set(count as f64);
    }
}

/// Records a query that exceeded the limit on pending queries.
pub(crate) fn record_rejection() {
    counter!("coredns_forward_max_concurrent_rejects_total").increment(1);
}

pub(crate) fn record_all_down() {
    counter!("coredns_forward_healthcheck_broken_total").increment(1);
}
