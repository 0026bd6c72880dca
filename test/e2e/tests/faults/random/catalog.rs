//! Generates random faults. Most are near the connection of the case, but many of those do not break it.

mod features;
mod neighbours;

use std::fmt;
use std::net::Ipv4Addr;

use nix::sys::signal::Signal;
use rand::RngExt as _;
use rand::seq::IndexedRandom as _;
use serde_json::{Value, json};
use svcnet_e2e::lived_in::OPERATOR_PORT;

use super::Random;
use super::connection::{Connection, Source, Target};
use super::fault::{Action, Class, Fault, Impact, Subject};
use super::world::{FIXTURE_POOL, Fixture, NODES, Node, OWN_POOL, Site, advertisement};

/// An address on the LAN that no host has.
const ABSENT_GATEWAY: &str = "172.30.0.99";

/// The addresses that a route or a rule matches.
#[derive(Clone, Copy)]
enum Prefix {
    Host(Ipv4Addr),
    /// The lower half of a node's pod network.
    HalfPodNetwork(Ipv4Addr),
}

impl fmt::Display for Prefix {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Host(address) => write!(f, "{address}"),
            Self::HalfPodNetwork(network) => write!(f, "{network}/25"),
        }
    }
}

#[derive(Clone, Copy)]
enum RouteKind {
    /// A route type that discards packets, by its name in `ip route`.
    Discard(&'static str),
    ViaAbsentGateway,
}

/// A netfilter hook.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Hook {
    Prerouting,
    Input,
    Forward,
    Output,
    Postrouting,
}

impl Hook {
    fn as_str(self) -> &'static str {
        match self {
            Self::Prerouting => "prerouting",
            Self::Input => "input",
            Self::Forward => "forward",
            Self::Output => "output",
            Self::Postrouting => "postrouting",
        }
    }
}

struct FaultGenerator<'a> {
    random: &'a mut Random,
    fixture: &'a Fixture,
    connection: &'a Connection,
    /// Distinguishes the tables and policies of a case's faults.
    index: usize,
}

/// One to three faults, and sometimes an outage of the extensions.
pub(super) fn random_faults(random: &mut Random, fixture: &Fixture, connection: &Connection) -> Vec<Fault> {
    let count = random.random_range(1..=3);
    let mut faults: Vec<Fault> = Vec::new();
    while faults.len() < count {
        let index = faults.len();
        let candidate = FaultGenerator {
            random,
            fixture,
            connection,
            index,
        }
        .fault();

        if let Some(candidate) = candidate
            && faults.iter().all(|fault| fault.subject != candidate.subject)
        {
            faults.push(candidate);
        }
    }

    // This comes last, because it refuses the writes of the other faults.
    if random.random_bool(0.1) {
        faults.push(FaultGenerator::operator_down());
    }
    faults
}

fn names(lists: &[&[&str]]) -> Vec<Vec<String>> {
    lists
        .iter()
        .map(|words| words.iter().map(ToString::to_string).collect())
        .collect()
}

impl FaultGenerator<'_> {
    /// `None` if the kind does not apply to the connection.
    fn fault(&mut self) -> Option<Fault> {
        let uses_service = self.connection.uses_service();
        let is_on_lan = self.connection.source == Source::Client
            && (self.connection.is_through_ingress()
                || matches!(self.connection.target, Target::LoadBalancer | Target::LanName(_)));

        match self.random.random_range(0..33) {
            0..=2 => Some(self.route()),
            3..=5 => Some(self.rule()),
            6..=7 => Some(self.sysctl()),
            8 => Some(self.link()),
            9..=11 => Some(self.nftables()),
            12 => Some(self.iptables()),
            13..=15 => Some(self.policy()),
            16..=18 if uses_service => Some(self.service()),
            19..=25 => self.feature(),
            26..=27 if is_on_lan => Some(self.lan()),
            28 => Some(self.harmless()),
            29..=31 => self.neighbour(),
            32 => Some(self.stopped_agent()),
            _ => None,
        }
    }

    fn pick<T: Clone>(&mut self, items: &[T]) -> T {
        items.choose(self.random).unwrap().clone()
    }

    fn node(&mut self) -> Node {
        if self.random.random_bool(0.8) {
            self.pick(&self.connection.nodes())
        } else {
            self.pick(&NODES)
        }
    }

    /// An address at either end, or the lower half of the backend's pod network.
    fn prefix(&mut self) -> Prefix {
        let backend = self.fixture.pod_ips[&self.connection.backend_pod()];
        let [a, b, c, _] = backend.octets();
        let mut prefixes = vec![
            Prefix::Host(backend),
            Prefix::HalfPodNetwork(Ipv4Addr::new(a, b, c, 0)),
        ];
        if let Some(source) = self.connection.source_address(self.fixture) {
            prefixes.push(Prefix::Host(source));
        }
        self.pick(&prefixes)
    }

    fn on_host(
        class: Class,
        node: Node,
        subject: &str,
        [inject, revert]: [String; 2],
        words: &[&str],
    ) -> Fault {
        let member = node.name();
        Fault {
            class,
            subject: Subject::OnNode {
                node,
                class,
                name: subject.to_string(),
            },
            inject: vec![Action::shell(&member, inject)],
            revert: vec![Action::shell(&member, revert)],
            names: words
                .iter()
                .map(|word| vec![member.clone(), word.to_string()])
                .collect(),
            impact: Impact::Partial,
        }
    }

    fn route(&mut self) -> Fault {
        let node = self.node();
        let prefix = self.prefix();
        let kind = self.pick(&[
            RouteKind::Discard("blackhole"),
            RouteKind::Discard("unreachable"),
            RouteKind::Discard("prohibit"),
            RouteKind::ViaAbsentGateway,
        ]);
        let (route, word) = match kind {
            RouteKind::Discard(name) => (format!("{name} {prefix}"), name),
            RouteKind::ViaAbsentGateway => (format!("{prefix} via {ABSENT_GATEWAY}"), ABSENT_GATEWAY),
        };

        let scripts = ["add", "delete"].map(|verb| format!("ip route {verb} {route}"));
        Fault {
            impact: match prefix {
                Prefix::HalfPodNetwork(_) => Impact::Broken,
                Prefix::Host(_) => Impact::Partial,
            },
            ..Self::on_host(Class::Route, node, &prefix.to_string(), scripts, &[word])
        }
    }

    fn rule(&mut self) -> Fault {
        let node = self.node();
        let prefix = self.prefix();
        let number = 7100 + self.index;

        let selector = self.pick(&[
            "to",
            "to",
            "from",
            "iif svcnet0 to",
            "ipproto tcp dport 80 to",
            "fwmark 0x77 to",
        ]);

        let lookup = format!("lookup {number}");
        let (action, table) = self.pick(&[
            ("prohibit", None),
            ("blackhole", None),
            (&lookup, None),
            (&lookup, Some("unreachable default".to_string())),
            (&lookup, Some(format!("default via {ABSENT_GATEWAY}"))),
        ]);

        let scripts = ["add", "delete"].map(|verb| {
            let rule = format!("ip rule {verb} priority {number} {selector} {prefix} {action}");
            match &table {
                Some(route) => format!("ip route {verb} {route} table {number}\n{rule}"),
                None => rule,
            }
        });
        let number = number.to_string();
        Self::on_host(Class::Rule, node, &number, scripts, &[&number])
    }

    fn sysctl(&mut self) -> Fault {
        let (key, value, word, impact) = self.pick(&[
            ("ip_forward", 0, "forward", Impact::Broken),
            ("conf/eth0/forwarding", 0, "forward", Impact::Partial),
            ("conf/svcnet0/forwarding", 0, "forward", Impact::Partial),
            ("conf/all/rp_filter", 1, "rp_filter", Impact::Partial),
        ]);
        let scripts = [value, 1 - value].map(|value| format!("echo {value} >/proc/sys/net/ipv4/{key}"));
        Fault {
            impact,
            ..Self::on_host(Class::Sysctl, self.node(), word, scripts, &[word])
        }
    }

    /// A running agent repairs these.
    fn link(&mut self) -> Fault {
        let link = self.pick(&["svcnet.1", "svcnet0"]);
        let scripts = ["down", "up"].map(|state| format!("ip link set {link} {state}"));
        Self::on_host(Class::Link, self.node(), link, scripts, &[link])
    }

    fn nftables(&mut self) -> Fault {
        let node = self.node();
        let prefix = self.prefix();
        let table = format!("guard{}", self.index);

        let hook = self.pick(&[
            Hook::Prerouting,
            Hook::Input,
            Hook::Forward,
            Hook::Forward,
            Hook::Output,
            Hook::Postrouting,
        ]);

        let matches = self.pick(&[
            format!("ip daddr {prefix}"),
            format!("ip saddr {prefix}"),
            format!("ip daddr {prefix} ct state new"),
            format!("iifname svcnet0 ip saddr {prefix} meta l4proto tcp"),
            "tcp dport { 80, 443 }".to_string(),
            "tcp dport { 22, 443, 8000-8999 } tcp dport != 443".to_string(),
            "tcp sport 80".to_string(),
            "udp dport 8472".to_string(),
        ]);
        let verdict = if hook == Hook::Postrouting {
            "drop"
        } else {
            self.pick(&["drop", "drop", "reject"])
        };

        let exception = self.pick(&[
            None,
            None,
            Some("ct state established accept;"),
            Some("ip daddr 10.244.0.0/16 accept;"),
        ]);
        let accept_rule = exception.unwrap_or_default();
        let is_closed = hook == Hook::Forward && self.random.random_bool(0.3);
        let body = if is_closed {
            format!("policy drop; {accept_rule}")
        } else {
            format!("{accept_rule} {matches} {verdict};")
        };

        let hook = hook.as_str();
        let family = self.pick(&["ip", "inet"]);
        let priority = self.pick(&[-300, 0, 0, 200]);
        let scripts = [
            format!(
                "nft 'table {family} {table} {{ \
                 chain c {{ type filter hook {hook} priority {priority}; {body} }}; }}'"
            ),
            format!("nft delete table {family} {table}"),
        ];

        Fault {
            impact: if is_closed && exception.is_none() {
                Impact::Broken
            } else {
                Impact::Partial
            },
            ..Self::on_host(Class::Nftables, node, &table, scripts, &[&table])
        }
    }

    fn iptables(&mut self) -> Fault {
        let node = self.node();
        let prefix = self.prefix();
        let chain = self.pick(&["FORWARD", "FORWARD", "INPUT", "OUTPUT"]);
        let matches = self.pick(&[
            format!("-d {prefix}"),
            format!("-s {prefix}"),
            "-p tcp --dport 80".to_string(),
        ]);
        let target = self.pick(&["DROP", "REJECT"]);
        let scripts = ["-I", "-D"].map(|verb| format!("iptables {verb} {chain} {matches} -j {target}"));
        Self::on_host(Class::Iptables, node, "", scripts, &[chain])
    }

    fn policy(&mut self) -> Fault {
        let name = format!("fence{}", self.index);
        let (pod, direction, peers) = match self.connection.source {
            Source::Pod(node) if self.random.random_bool(0.4) => (node.pod(), "Egress", "to"),
            _ => (self.connection.backend_pod(), "Ingress", "from"),
        };

        let rules = self.pick(&[
            json!([]),
            json!([{"ports": [{"port": 81}]}]),
            json!([{"ports": [{"port": 80}]}]),
            json!([{peers: [{"podSelector": {"matchLabels": {"app": "web"}}}]}]),
            json!([{peers: [{"ipBlock": {"cidr": "172.30.0.0/24"}}]}]),
        ]);
        let policy = json!({
            "apiVersion": "networking.k8s.io/v1",
            "kind": "NetworkPolicy",
            "metadata": {"name": name},
            "spec": {
                "podSelector": {"matchLabels": {"pod": pod}},
                "policyTypes": [direction],
                direction.to_lowercase(): rules,
            },
        });

        Fault {
            class: Class::Policy,
            subject: Subject::Isolation {
                pod,
                policy_type: direction,
            },
            inject: vec![Action::Apply(policy.to_string())],
            revert: vec![Action::Delete(format!("networkpolicy {name}"))],
            names: names(&[&[&name]]),
            impact: Impact::Partial,
        }
    }

    fn edit(
        class: Class,
        object: &Value,
        pointer: &str,
        value: Value,
        words: &[&[&str]],
        impact: Impact,
    ) -> Fault {
        let mut edited = object.clone();
        let (parent, key) = pointer.rsplit_once('/').unwrap();
        edited.pointer_mut(parent).unwrap()[key] = value;
        Fault {
            class,
            subject: Subject::Any(class),
            inject: vec![Action::Apply(edited.to_string())],
            revert: vec![Action::Apply(object.to_string())],
            names: names(words),
            impact,
        }
    }

    fn service(&mut self) -> Fault {
        let service = self.connection.service_manifest();
        let edit = |pointer, value, words, impact| {
            Self::edit(Class::Service, &service, pointer, value, words, impact)
        };

        match self.random.random_range(0..6) {
            0 => edit(
                "/spec/selector",
                json!({"app": "wbe"}),
                &[&["wbe"]],
                Impact::Broken,
            ),
            1 => edit(
                "/spec/ports/0/targetPort",
                json!(8099),
                &[&["8099"]],
                Impact::Partial,
            ),
            2 => edit(
                "/spec/ports/0/targetPort",
                json!("htpt"),
                &[&["htpt"]],
                Impact::Broken,
            ),
            3 => edit(
                "/spec/externalTrafficPolicy",
                json!("Local"),
                &[&["externalTrafficPolicy"]],
                Impact::Partial,
            ),
            4 => edit(
                "/spec/internalTrafficPolicy",
                json!("Local"),
                &[&["internalTrafficPolicy"]],
                Impact::Partial,
            ),
            _ => edit(
                "/spec/loadBalancerSourceRanges",
                json!(["192.0.2.0/24"]),
                &[&["loadBalancerSourceRanges"]],
                Impact::Partial,
            ),
        }
    }

    fn ingress(&mut self, site: Site) -> Fault {
        const BACKEND: &str = "/spec/rules/0/http/paths/0/backend/service";
        let (pointer, value, word) = self.pick(&[
            (format!("{BACKEND}/name"), json!("shpo"), "shpo"),
            (format!("{BACKEND}/port/number"), json!(8099), "8099"),
            ("/spec/ingressClassName".to_string(), json!("ngnix"), "ngnix"),
        ]);
        Self::edit(
            Class::Ingress,
            &self.connection.service.ingress(site),
            &pointer,
            value,
            &[&[word]],
            Impact::Broken,
        )
    }

    fn route_object(&mut self) -> Fault {
        const BACKEND: &str = "/spec/rules/0/backendRefs/0";
        let (pointer, value, word) = self.pick(&[
            (format!("{BACKEND}/name"), json!("shpo"), "shpo"),
            (format!("{BACKEND}/port"), json!(8099), "8099"),
        ]);
        let route = self.connection.service.route();
        Self::edit(
            Class::HttpRoute,
            &route,
            &pointer,
            value,
            &[&[word]],
            Impact::Broken,
        )
    }

    fn without_advertisement(kind: &str, name: &str, pool: &str) -> Fault {
        Fault {
            class: Class::Advertisement,
            subject: Subject::Any(Class::Advertisement),
            inject: vec![Action::Delete(format!("{kind} {name} -n metallb-system"))],
            revert: vec![Action::Apply(advertisement(kind, name, pool).to_string())],
            names: names(&[&[kind]]),
            impact: Impact::Broken,
        }
    }

    /// The webhooks on all kinds and the aggregated API are down. That breaks no connection.
    fn operator_down() -> Fault {
        let rule = format!("tcp dport {OPERATOR_PORT} reject with tcp reset");
        let scripts = [
            format!(
                "nft 'table ip operator {{ chain c {{ type filter hook output priority 0; {rule}; }}; }}'"
            ),
            "nft delete table ip operator".to_string(),
        ];
        Self::on_host(Class::Operator, NODES[0], "", scripts, &[])
    }

    fn lan(&mut self) -> Fault {
        let pool = match self.connection.target {
            Target::Ingress(_) => FIXTURE_POOL,
            _ => OWN_POOL,
        };
        let unadvertised = Self::without_advertisement("L2Advertisement", pool, pool);
        if self.random.random_bool(0.3) {
            return unadvertised;
        }

        // The lab's switch simulates another device with the same address.
        let address = self.connection.address(self.fixture).ip();
        let add = Action::shell("lan", format!("ip address add {address}/24 dev lan"));
        let delete = Action::shell("lan", format!("ip address delete {address}/24 dev lan"));
        let mut inject = vec![add];
        if self.random.random_bool(0.6) {
            // Announce the address again, so that the device is its first holder.
            inject.extend([unadvertised.inject, unadvertised.revert].concat());
        }

        Fault {
            class: Class::Device,
            subject: unadvertised.subject,
            inject,
            revert: vec![delete],
            names: names(&[&["AddressInUse"]]),
            impact: Impact::Broken,
        }
    }

    /// Routes and rules of other programs that do not affect the connection.
    fn harmless(&mut self) -> Fault {
        let scripts = self.pick(&[
            [
                "ip route add blackhole 192.0.2.0/24",
                "ip route delete blackhole 192.0.2.0/24",
            ],
            [
                "ip rule add priority 5270 lookup 52",
                "ip rule delete priority 5270",
            ],
            [
                "iptables -A INPUT -p tcp --dport 23 -j DROP",
                "iptables -D INPUT -p tcp --dport 23 -j DROP",
            ],
            [
                "nft 'table inet bans { \
                 chain c { type filter hook forward priority 0; ip saddr 192.0.2.7 drop; }; }'",
                "nft delete table inet bans",
            ],
        ]);
        Fault {
            impact: Impact::Harmless,
            ..Self::on_host(Class::Harmless, self.node(), "", scripts.map(str::to_string), &[])
        }
    }

    /// Never stops the server, because `why` and `status` need its API.
    fn stopped_agent(&mut self) -> Fault {
        let node = self.pick(&NODES[1..]);
        let name = node.name();
        Fault {
            class: Class::Agent,
            subject: Subject::Any(Class::Agent),
            inject: vec![Action::Signal(node, Signal::SIGSTOP)],
            revert: vec![Action::Signal(node, Signal::SIGCONT)],
            names: names(&[&[&name, "agent"], &[&name, "NodeDown"]]),
            impact: Impact::Broken,
        }
    }
}
