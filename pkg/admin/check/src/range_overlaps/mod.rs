//! Checks whether the cluster's address ranges conflict with this host's network.
//!
//! Packets to the pod and Service ranges go to the cluster. A range that contains the host's gateway, its
//! resolver or the API server would make the host unreachable, and break the administrator's ssh session.
//! [`overlaps`] finds such conflicts before anything is set up. It is pure; [`Host::read`] reads its input.

mod free;
mod host;

use std::fmt;
use std::net::IpAddr;

use ipnet::IpNet;
use svcnet_model::types::CidrList;

pub use host::Host;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ranges {
    /// `--cluster-cidr`.
    pub pods: CidrList,
    /// `--service-cluster-ip-range`.
    pub services: CidrList,
    /// `--cluster-dns`, which hosts may use as their resolver.
    pub dns: Vec<IpAddr>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RangeKind {
    /// `--cluster-cidr`.
    Pods,
    /// `--service-cluster-ip-range`.
    Services,
}

impl RangeKind {
    /// The flag without its dashes.
    pub fn flag(self) -> &'static str {
        match self {
            Self::Pods => "cluster-cidr",
            Self::Services => "service-cluster-ip-range",
        }
    }
}

/// The role of an address for this host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AddressRole {
    /// The host's own address on this link.
    Own(String),
    /// The next hop of a route on this link.
    Gateway(String),
    /// A server in /etc/resolv.conf.
    Resolver,
    /// The API server that the host connects to.
    Server,
}

impl fmt::Display for AddressRole {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Own(link) => write!(f, "this host's address on {link}"),
            Self::Gateway(link) => write!(f, "this host's gateway on {link}"),
            Self::Resolver => f.write_str("a resolver in /etc/resolv.conf"),
            Self::Server => f.write_str("the API server"),
        }
    }
}

/// An address that the host needs, in a range of the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Conflict {
    pub kind: RangeKind,
    /// The network of the range.
    pub range: IpNet,
    pub address: IpAddr,
    pub role: AddressRole,
    /// Whether the range has precedence over the host's own route, so that the address becomes unreachable.
    overrides_host_route: bool,
}

impl Conflict {
    /// Whether a host that has run with this range before must not start, because the overlay routes the
    /// whole Service range to the cluster. Other conflicts may be harmless: the host's own route to the
    /// address may be more specific, a resolver may be a Service, and only the pod networks of existing nodes
    /// are routed.
    pub fn breaks_a_running_node(&self) -> bool {
        self.overrides_host_route
            && self.kind == RangeKind::Services
            && matches!(self.role, AddressRole::Gateway(_) | AddressRole::Server)
    }
}

impl fmt::Display for Conflict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            range, address, role, ..
        } = self;
        write!(f, "{range} contains {address}, {role}")
    }
}

/// A network that the host has a route to, and that overlaps a range.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SharedRoute {
    pub kind: RangeKind,
    /// The network of the range.
    pub range: IpNet,
    pub destination: IpNet,
    pub link: String,
}

impl fmt::Display for SharedRoute {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            kind,
            range,
            destination,
            link,
        } = self;
        let flag = kind.flag();
        write!(
            f,
            "{range} (--{flag}) overlaps {destination}, which this host reaches on {link}: hosts with an \
                address in both ranges are unreachable from here"
        )
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Overlaps {
    /// The conflicts that prevent the start.
    pub conflicts: Vec<Conflict>,
    pub routes: Vec<SharedRoute>,
    /// Flags that replace the conflicting ranges with free ones.
    pub suggestion: Option<String>,
}

pub fn overlaps(ranges: &Ranges, host: &Host) -> Overlaps {
    let pods = ranges.pods.iter().map(|net| (RangeKind::Pods, net));
    let services = ranges.services.iter().map(|net| (RangeKind::Services, net));

    let mut conflicts = Vec::new();
    let mut routes = Vec::new();
    for (kind, range) in pods.chain(services) {
        for (address, role) in &host.needed {
            let is_cluster_dns = *role == AddressRole::Resolver && ranges.dns.contains(address);
            if range.contains(address) && !is_cluster_dns {
                let route_prefix = host.route_prefix_len(*address);
                conflicts.push(Conflict {
                    kind,
                    range,
                    address: *address,
                    role: role.clone(),
                    overrides_host_route: route_prefix.is_none_or(|prefix| prefix <= range.prefix_len()),
                });
            }
        }

        for (destination, link) in &host.routes {
            if destination.prefix_len() > 0 && intersect(destination, &range) {
                routes.push(SharedRoute {
                    kind,
                    range,
                    destination: *destination,
                    link: link.clone(),
                });
            }
        }
    }

    let suggestion = if conflicts.is_empty() {
        None
    } else {
        free::suggest(ranges, &conflicts, host)
    };
    Overlaps {
        conflicts,
        routes,
        suggestion,
    }
}

fn intersect(a: &IpNet, b: &IpNet) -> bool {
    a.contains(b) || b.contains(a)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ranges(pods: &str, services: &str) -> Ranges {
        Ranges {
            pods: pods.parse().unwrap(),
            services: services.parse().unwrap(),
            dns: vec!["10.96.0.10".parse().unwrap()],
        }
    }

    fn host(needed: &[(&str, AddressRole)], routes: &[&str]) -> Host {
        Host {
            needed: needed
                .iter()
                .map(|(address, role)| (address.parse().unwrap(), role.clone()))
                .collect(),
            routes: routes
                .iter()
                .map(|net| (net.parse().unwrap(), "eth0".to_string()))
                .collect(),
        }
    }

    fn eth0(role: fn(String) -> AddressRole) -> AddressRole {
        role("eth0".to_string())
    }

    #[test]
    fn roles_are_described_to_the_user() {
        assert_eq!(eth0(AddressRole::Own).to_string(), "this host's address on eth0");
        assert_eq!(
            eth0(AddressRole::Gateway).to_string(),
            "this host's gateway on eth0"
        );
        assert_eq!(AddressRole::Server.to_string(), "the API server");
    }

    #[test]
    fn a_gateway_in_the_service_range_is_a_conflict_with_a_suggestion() {
        let host = host(
            &[
                ("10.20.0.5", eth0(AddressRole::Own)),
                ("10.100.0.1", eth0(AddressRole::Gateway)),
            ],
            &["0.0.0.0/0", "10.0.0.0/8"],
        );

        let found = overlaps(&ranges("10.244.0.0/16", "10.96.0.0/12"), &host);

        assert_eq!(found.conflicts.len(), 1);
        assert_eq!(
            found.conflicts[0].to_string(),
            "10.96.0.0/12 contains 10.100.0.1, this host's gateway on eth0"
        );
        assert!(found.conflicts[0].breaks_a_running_node());
        assert_eq!(found.routes.len(), 2);
        assert_eq!(
            found.suggestion.as_deref(),
            Some("--service-cluster-ip-range 172.21.0.0/16")
        );
    }

    #[test]
    fn suggested_ranges_are_free() {
        let host = host(
            &[
                ("192.0.2.11", eth0(AddressRole::Own)),
                ("10.96.0.1", AddressRole::Server),
            ],
            &["192.0.2.0/24", "10.0.0.0/8", "172.16.0.0/13"],
        );

        let found = overlaps(
            &ranges("192.0.2.0/24,fd00:1::/56", "10.96.0.0/12,fd00:2::/112"),
            &host,
        );

        let suggestion = found.suggestion.unwrap();
        let words: Vec<&str> = suggestion.split(' ').collect();
        let ["--cluster-cidr", pods, "--service-cluster-ip-range", services] = words[..] else {
            panic!("unexpected flags: {suggestion}");
        };
        assert!(pods.ends_with(",fd00:1::/56"), "{pods}");
        assert!(services.ends_with(",fd00:2::/112"), "{services}");

        let next = overlaps(&ranges(pods, services), &host);
        assert_eq!(next.conflicts, []);
        assert_eq!(next.routes, []);
    }

    #[test]
    fn a_host_without_conflicts_has_no_findings() {
        let host = host(
            &[
                ("192.168.1.5", eth0(AddressRole::Own)),
                ("192.168.1.1", eth0(AddressRole::Gateway)),
                ("10.96.0.10", AddressRole::Resolver),
            ],
            &["0.0.0.0/0", "192.168.1.0/24"],
        );

        let found = overlaps(&ranges("10.244.0.0/16", "10.96.0.0/12"), &host);
        assert_eq!(found.conflicts, []);
        assert_eq!(found.routes, []);
        assert_eq!(found.suggestion, None);
    }

    #[test]
    fn harmless_conflicts_do_not_stop_a_running_node() {
        // The host's network is more specific than the range.
        let host = host(
            &[
                ("10.20.0.5", eth0(AddressRole::Own)),
                ("10.20.0.1", eth0(AddressRole::Gateway)),
                ("10.96.0.53", AddressRole::Resolver),
            ],
            &["0.0.0.0/0", "10.20.0.0/24"],
        );

        let found = overlaps(&ranges("10.0.0.0/11", "10.96.0.0/12"), &host);
        assert_eq!(found.conflicts.len(), 3);
        assert!(!found.conflicts.iter().any(Conflict::breaks_a_running_node));
    }
}
