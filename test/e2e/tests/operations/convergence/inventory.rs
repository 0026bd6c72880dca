//! Lists the kernel objects of svcnet in a network namespace, each with the command that removes it.

use std::collections::BTreeSet;

use serde_json::Value;
use svcnet_api::Fields as _;

use crate::operations::traffic::shell;

/// Links that the lab or the test has created on a node.
const FOREIGN_LINKS: [&str; 4] = ["lo", "eth0", "tun0", "void"];
/// The routing protocols of svcnet's routes and rules.
const PROTOCOLS: std::ops::RangeInclusive<u64> = 115..=120;
/// The protocol of the routes that the kernel creates, as `ip -N` prints it.
const RTPROT_KERNEL: &str = "2";

/// The object or attribute that a fault removes. Faults are applied in this order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum FaultKind {
    FdbEntry,
    Address,
    BridgePort,
    ImplicitRoute,
    Link,
    LinkState,
    Neighbour,
    Route,
    Rule,
    Table,
}

impl FaultKind {
    pub(super) fn as_str(self) -> &'static str {
        match self {
            Self::FdbEntry => "FDB entry",
            Self::Address => "address",
            Self::BridgePort => "bridge port",
            Self::ImplicitRoute => "implicit route",
            Self::Link => "link",
            Self::LinkState => "link state",
            Self::Neighbour => "neighbour",
            Self::Route => "route",
            Self::Rule => "rule",
            Self::Table => "table",
        }
    }
}

/// A way to damage one object. It is listed only while the object is intact.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Fault {
    pub(super) kind: FaultKind,
    pub(super) namespace: String,
    pub(super) command: String,
}

struct Inventory<'a> {
    namespace: &'a str,
    /// svcnet's links.
    links: Vec<Value>,
    faults: BTreeSet<Fault>,
}

/// In a pod, all links but `lo` are svcnet's.
pub(super) fn faults(namespace: &str, is_pod: bool) -> BTreeSet<Fault> {
    let script = "ip -j address; for f in -4 -6; do ip -N -j $f route show table all; ip -N -j $f rule; done
                  ip -j neigh show nud permanent; bridge -j fdb";
    let output = shell(namespace, script);
    let lists = serde_json::Deserializer::from_str(&output).into_iter::<Vec<Value>>();
    let lists: Vec<Vec<Value>> = lists.map(Result::unwrap).collect();
    let [links, routes4, rules4, routes6, rules6, neighbours, fdb] = &lists[..] else {
        panic!("{output}");
    };

    let mut inventory = Inventory {
        namespace,
        links: links
            .iter()
            .filter(|link| is_managed(link, is_pod))
            .cloned()
            .collect(),
        faults: BTreeSet::new(),
    };

    inventory.add_links();
    inventory.add_addresses(links);
    for (family, routes, rules) in [("-4", routes4, rules4), ("-6", routes6, rules6)] {
        inventory.add_routes(family, routes);
        inventory.add_rules(family, rules);
    }
    inventory.add_neighbours(neighbours, fdb);

    if !is_pod {
        for table in shell(namespace, "nft list tables").lines() {
            inventory.add(FaultKind::Table, format!("nft delete {table}"));
        }
    }
    inventory.faults
}

fn text<'a>(object: &'a Value, field: &str) -> &'a str {
    object[field].as_str().unwrap_or_default()
}

fn is_managed(link: &Value, is_pod: bool) -> bool {
    let name = text(link, "ifname");
    let is_up = link["flags"].as_array().unwrap().contains(&"UP".into());
    is_up && name != "lo" && (is_pod || !FOREIGN_LINKS.contains(&name))
}

fn has_own_protocol(object: &Value) -> bool {
    text(object, "protocol")
        .parse()
        .is_ok_and(|protocol| PROTOCOLS.contains(&protocol))
}

impl Inventory<'_> {
    fn add(&mut self, kind: FaultKind, command: String) {
        self.faults.insert(Fault {
            kind,
            namespace: self.namespace.to_string(),
            command,
        });
    }

    fn link(&self, name: &str) -> Option<&Value> {
        self.links.iter().find(|link| link["ifname"] == name)
    }

    /// Whether svcnet has put the address on the link. A link without a MAC address gets a random link-local
    /// one, which nothing uses.
    fn owns(&self, link: &str, address: &str) -> bool {
        match self.link(link) {
            Some(link) => !address.starts_with("fe80") || link["link_type"] == "ether",
            None => link == "lo" && !address.starts_with("127.") && address != "::1",
        }
    }

    fn add_links(&mut self) {
        for link in self.links.clone() {
            let name = text(&link, "ifname");
            self.add(FaultKind::Link, format!("ip link delete {name}"));
            self.add(FaultKind::LinkState, format!("ip link set {name} down"));
            if link["master"].is_string() {
                self.add(FaultKind::BridgePort, format!("ip link set {name} nomaster"));
            }
        }
    }

    fn add_addresses(&mut self, links: &[Value]) {
        for link in links {
            let name = text(link, "ifname");
            for address in link.list("addr_info") {
                let local = text(address, "local");
                let length = &address["prefixlen"];
                if self.owns(name, local) {
                    self.add(
                        FaultKind::Address,
                        format!("ip address delete {local}/{length} dev {name}"),
                    );
                }
            }
        }
    }

    /// Includes the routes that the kernel derives from svcnet's addresses, except those that no packet uses:
    /// anycast routes, and the routes of bridge ports.
    fn add_routes(&mut self, family: &str, routes: &[Value]) {
        for route in routes {
            let to = text(route, "dst");
            let link = text(route, "dev");
            let protocol = text(route, "protocol");

            // The numbers are the kernel's `RTN_…` constants.
            let kind = match text(route, "type") {
                "" | "1" | "unicast" => "unicast",
                "2" | "local" => "local",
                "3" | "broadcast" => "broadcast",
                "5" | "multicast" => "multicast",
                _ => continue,
            };

            let is_bridge_port_route = self.link(link).is_some_and(|link| link["master"].is_string());
            let is_own = has_own_protocol(route) || self.owns(link, to);
            if is_bridge_port_route || !is_own {
                continue;
            }

            let table = route["table"].as_str().unwrap_or("main");
            let mut command = format!("ip {family} route delete {kind} {to} dev {link} table {table}");
            if !protocol.is_empty() {
                command += &format!(" proto {protocol}");
            }

            let fault_kind = if protocol == RTPROT_KERNEL {
                FaultKind::ImplicitRoute
            } else {
                FaultKind::Route
            };
            self.add(fault_kind, command);
        }
    }

    fn add_rules(&mut self, family: &str, rules: &[Value]) {
        // svcnet's rules select by source, those of the kernel and of the test's VPN do not.
        for rule in rules.iter().filter(|rule| rule["src"] != "all") {
            let length = rule["srclen"].as_u64().map(|length| format!("/{length}"));
            let from = text(rule, "src");
            let table = text(rule, "table");
            let length = length.unwrap_or_default();
            self.add(
                FaultKind::Rule,
                format!("ip {family} rule delete from {from}{length} table {table}"),
            );
        }
    }

    fn add_neighbours(&mut self, neighbours: &[Value], fdb: &[Value]) {
        for entry in neighbours {
            let address = text(entry, "dst");
            let link = text(entry, "dev");
            self.add(
                FaultKind::Neighbour,
                format!("ip neigh delete {address} dev {link}"),
            );
        }

        for entry in fdb {
            let mac = text(entry, "mac");
            let link = text(entry, "ifname");
            let is_bridge_entry = entry["master"] == link && entry["vlan"].is_null();
            if entry["dst"].is_string() || is_bridge_entry {
                self.add(
                    FaultKind::FdbEntry,
                    format!("bridge fdb delete {mac} dev {link} self"),
                );
            }
        }
    }
}
