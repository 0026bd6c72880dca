//! Connections and requests of each Service, summed over the nodes.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use svcnet_proxy::inspect::{EndpointConnections, RECENT};

use crate::entry_points::{address_label, counter_key};

/// The agent's handler that returns its [`RequestCounts`].
pub const REQUESTS: &str = "/inspect/requests";
const REQUESTS_METRIC: &str = "nginx_ingress_controller_requests{";

#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize)]
pub(crate) struct Load {
    pub(crate) open: usize,
    /// Connections or requests per second.
    pub(crate) rate: f64,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize)]
pub(crate) struct ServiceTraffic {
    #[serde(flatten)]
    pub(crate) connections: Load,
    /// Requests per second through the ingress. It connects to endpoints directly, so these are not counted
    /// as connections.
    pub(crate) requests: f64,
    endpoints: BTreeMap<IpAddr, Load>,
    /// The load by host and path, or by address and port.
    #[serde(rename = "entrances")]
    entry_points: BTreeMap<String, Load>,
}

/// Requests since a node's ingress started, by Service, and by host and path.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct RequestCounts(HashMap<String, HashMap<String, f64>>);

#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct RequestRates(Vec<RequestRate>);

#[derive(Debug, Clone, PartialEq)]
struct RequestRate {
    service: String,
    /// The host and path.
    entry_point: String,
    per_second: f64,
}

impl RequestCounts {
    /// Parses the Prometheus text format.
    pub fn parse(metrics: &str) -> Self {
        let mut counts: HashMap<String, HashMap<String, f64>> = HashMap::new();
        let series = metrics
            .lines()
            .filter_map(|line| line.strip_prefix(REQUESTS_METRIC)?.rsplit_once("} "));

        for (labels, count) in series {
            let labels = parse_labels(labels);
            let service = label(&labels, "service");
            if service.is_empty() {
                continue;
            }

            let service = format!("{}/{service}", label(&labels, "exported_namespace"));
            let entry_point = counter_key(label(&labels, "host"), label(&labels, "path"));
            let total = counts.entry(service).or_default().entry(entry_point).or_default();
            *total += count.parse().unwrap_or(0.0);
        }
        Self(counts)
    }

    /// Computes the rates. A counter that has decreased was reset by a restart, and gives no rate.
    pub(crate) fn rates_since(&self, previous: &Self, elapsed: Duration) -> RequestRates {
        let mut rates = Vec::new();
        for (service, counts) in &self.0 {
            for (entry_point, count) in counts {
                let before = previous.0.get(service).and_then(|counts| counts.get(entry_point));
                let increase = count - before.unwrap_or(&0.0);
                if increase > 0.0 {
                    rates.push(RequestRate {
                        service: service.clone(),
                        entry_point: entry_point.clone(),
                        per_second: increase / elapsed.as_secs_f64(),
                    });
                }
            }
        }
        RequestRates(rates)
    }
}

/// The value of a label; empty if it is missing.
fn label<'a>(labels: &'a HashMap<&str, String>, name: &str) -> &'a str {
    labels.get(name).map_or("", String::as_str)
}

/// Parses the labels of a series, such as `a="1",b="with \" and \\"`.
fn parse_labels(mut text: &str) -> HashMap<&str, String> {
    let mut labels = HashMap::new();
    while let Some((name, rest)) = text.split_once("=\"") {
        let mut value = String::new();
        let mut chars = rest.chars();
        while let Some(next) = chars.next() {
            match next {
                '"' => break,
                '\\' => {
                    if let Some(escaped) = chars.next() {
                        value.push(escaped);
                    }
                }
                other => value.push(other),
            }
        }

        labels.insert(name.trim_start_matches(','), value);
        text = chars.as_str();
    }
    labels
}

/// Aggregates the traffic by Service.
pub(crate) fn traffic<'a>(
    nodes: impl Iterator<Item = (&'a [EndpointConnections], &'a RequestRates)>,
) -> BTreeMap<String, ServiceTraffic> {
    let mut by_service: BTreeMap<String, ServiceTraffic> = BTreeMap::new();
    for (connections, requests) in nodes {
        for row in connections.iter().filter(|row| row.live + row.recent > 0) {
            let service = by_service.entry(row.service.clone()).or_default();
            let endpoint = service.endpoints.entry(row.endpoint.ip()).or_default();
            let label = address_label(row.frontend_ip, row.frontend_port, row.protocol);
            let entry_point = service.entry_points.entry(label).or_default();
            for load in [endpoint, entry_point, &mut service.connections] {
                load.open += row.live;
                load.rate += row.recent as f64 / RECENT.as_secs_f64();
            }
        }

        for rate in &requests.0 {
            let service = by_service.entry(rate.service.clone()).or_default();
            service.requests += rate.per_second;
            service
                .entry_points
                .entry(rate.entry_point.clone())
                .or_default()
                .rate += rate.per_second;
        }
    }
    by_service
}

#[cfg(test)]
mod tests {
    use super::*;

    fn metric_line(status: u16, count: u32) -> String {
        let service = r#"exported_namespace="shop",service="web""#;
        let route = r#"host="shop.test",path="/a\\.b\"} c""#;
        format!(r#"{REQUESTS_METRIC}{service},status="{status}",{route}}} {count}"#)
    }

    fn counts(ok: u32, failed: u32) -> RequestCounts {
        RequestCounts::parse(&format!(
            "# TYPE x counter\n{}\n{}\nother 1\n",
            metric_line(200, ok),
            metric_line(503, failed)
        ))
    }

    #[test]
    fn nodes_and_statuses_are_added_up() {
        let rates = counts(30, 4).rates_since(&counts(12, 2), Duration::from_secs(2));
        let restarted = counts(1, 0).rates_since(&counts(12, 2), Duration::from_secs(2));
        let connections = [EndpointConnections {
            service: "shop/web".to_string(),
            port: String::new(),
            frontend_ip: None,
            frontend_port: 30080,
            protocol: svcnet_model::types::Protocol::Tcp,
            endpoint: "10.244.1.2:80".parse().unwrap(),
            live: 3,
            recent: 5 * RECENT.as_secs() as usize,
        }];

        let by_service = traffic([(&connections[..], &rates), (&connections[..], &restarted)].into_iter());
        assert_eq!(
            serde_json::json!(by_service),
            serde_json::json!({
                "shop/web": {
                    "open": 6,
                    "rate": 10.0,
                    "requests": 10.0,
                    "endpoints": {"10.244.1.2": {"open": 6, "rate": 10.0}},
                    "entrances": {
                        "shop.test/a\\.b\"} c": {"open": 0, "rate": 10.0},
                        "any node :30080": {"open": 6, "rate": 10.0},
                    },
                },
            })
        );
    }
}
