//! Every kernel object of svcnet comes back after another program has removed it, and a restart removes none.
//!
//! By default each test applies a sample of the faults, one of each kind on the node and in the pod.
//! `SVCNET_E2E_SEED` chooses another sample, and `SVCNET_E2E_ALL_FAULTS=1` applies all.

mod inventory;

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::{IpAddr, SocketAddr};

use inventory::{Fault, FaultKind};
use svcnet_e2e::{Lab, proxy_mode, until};
use svcnet_netlink::changes::{ChangeListener, Notification, Topic};
use svcnet_netlink::monitor::{ChangeKind, Event, Group};
use svcnet_netlink::netns::NetNs;

use crate::traffic::{
    FRONTENDS, SERVICE, TUNNEL, WG_QUICK, connect, request, responds, shell, start_web2, try_shell,
};

const OBJECTS: &str = "
{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: web},
 spec: {podSelector: {matchLabels: {app: web}}, ingress: [{ports: [{port: 80}]}]}}
---
{apiVersion: networking.k8s.io/v1, kind: ServiceCIDR, metadata: {name: second}, spec: {cidrs: [10.112.0.0/24]}}
";

#[test]
fn deleted_objects_come_back_with_vxlan() {
    let node = Node::start(&[]);
    shell(&node.namespace, &[TUNNEL, WG_QUICK].join("\n"));
    node.check(&["svcnet-uplinks", "ip neigh", "bridge fdb", "rule delete"]);
}

#[test]
fn deleted_objects_come_back_with_wireguard() {
    let node = Node::start(&[
        "--server-arg=--overlay=wireguard",
        "--agent-arg=--overlay=wireguard",
    ]);
    node.check(&["svcnet-wireguard", "table 11551820", "rule delete"]);
}

/// The node n2 with the pod `web2`, and the connections that depend on it.
struct Node {
    lab: Lab,
    namespace: String,
    pod: String,
    /// The client's namespace, and the server.
    paths: Vec<(String, SocketAddr)>,
}

/// The lines of the tables whose handles must survive a restart.
fn stable_tables(tables: String) -> Vec<String> {
    // The announcer writes its tables again, in one transaction.
    let lines = tables.lines().filter(|line| !line.contains("svcnet-announcer"));
    lines.map(str::to_string).collect()
}

fn http_address(address: &str) -> SocketAddr {
    SocketAddr::new(address.parse::<IpAddr>().unwrap(), 80)
}

impl Node {
    fn start(args: &[&str]) -> Self {
        let lab = Lab::up(&[&["--nodes", "2", "--dual-stack"], args].concat());
        lab.pod("web1", "n1", "app=web");
        let pod = start_web2(&lab);
        lab.apply(&[SERVICE, OBJECTS].join("---"));

        let addresses = |object: &str, path: &str| {
            let all = until("addresses are assigned", || lab.value(object, path));
            all.split(' ').map(http_address).collect::<Vec<_>>()
        };
        let pods = "{.status.podIPs[*].ip}";
        let paths = [
            ("client", FRONTENDS.map(|at| at.parse().unwrap()).to_vec()),
            ("web1", addresses("pod/web2", pods)),
            ("web2", addresses("pod/web1", pods)),
            ("web2", addresses("svc/web", "{.spec.clusterIPs[*]}")),
            ("n2", addresses("svc/web", "{.spec.clusterIPs[*]}")),
            (
                "n2",
                ["127.0.0.1:8080", "[::1]:8080"]
                    .map(|at| at.parse().unwrap())
                    .to_vec(),
            ),
        ];

        let namespace = |member| {
            if member == "web2" {
                pod.clone()
            } else {
                lab.namespace(member)
            }
        };
        let paths = paths
            .iter()
            .flat_map(|(from, all)| all.iter().map(|to| (namespace(*from), *to)));
        let paths = paths.collect();
        Self {
            namespace: lab.namespace("n2"),
            pod,
            paths,
            lab,
        }
    }

    fn faults(&self) -> BTreeSet<Fault> {
        &inventory::faults(&self.namespace, false) | &inventory::faults(&self.pod, true)
    }

    fn await_traffic(&self, after: &str) {
        for (from, to) in &self.paths {
            until(&format!("{from} reaches {to} after {after}"), || {
                responds(from, None, *to).then_some(())
            });
        }
        until(&format!("DNS responds after {after}"), || {
            connect(&self.pod, None, "10.96.0.10:53".parse().unwrap())
        });
    }

    fn await_repair(&self, all: &BTreeSet<Fault>, after: &str) {
        let mut reported = BTreeSet::new();
        until(&format!("all objects are back after {after}"), || {
            let missing = all - &self.faults();
            if missing != reported {
                println!(
                    "  missing: {:?}",
                    missing
                        .iter()
                        .take(4)
                        .map(|fault| &fault.command)
                        .collect::<Vec<_>>()
                );
            }
            reported = missing;
            reported.is_empty().then_some(())
        });
        self.await_traffic(after);
    }

    /// `expected` are parts of commands that show that the inventory is complete.
    fn check(&self, expected: &[&str]) {
        self.await_traffic("the start");
        let common = [
            "svcnet-hostport",
            "svcnet-policy",
            "svcnet-announcer",
            "10.112.0.0/24",
            "delete unicast default",
        ];
        let all = until("the node has set everything up", || {
            let all = self.faults();
            let has = |part: &&str| all.iter().any(|fault| fault.command.contains(part));
            (expected.iter().chain(&common).all(has) && all == self.faults()).then_some(all)
        });
        self.restart_deletes_nothing(&all);

        let mut kinds: BTreeMap<_, Vec<&Fault>> = BTreeMap::new();
        for fault in &all {
            kinds
                .entry((fault.kind, &fault.namespace))
                .or_default()
                .push(fault);
        }

        let applies_all_faults = std::env::var_os("SVCNET_E2E_ALL_FAULTS").is_some();
        let samples: Vec<&Fault> = kinds.values().map(|faults| sample(faults)).collect();
        let single_faults = if applies_all_faults {
            all.iter().collect()
        } else {
            samples.clone()
        };
        for fault in single_faults {
            println!("{}: {}", fault.namespace, fault.command);
            shell(&fault.namespace, &fault.command);
            self.await_repair(&all, &fault.command);
        }

        // A deleted link would hide the loss of everything on it.
        let (links, others) = samples
            .into_iter()
            .partition(|fault| matches!(fault.kind, FaultKind::Link | FaultKind::LinkState));
        let batches = if applies_all_faults {
            kinds.into_values().collect()
        } else {
            vec![others, links]
        };
        for faults in batches {
            self.lab.lab(&["node", "stop"], &["n2", "--keep-pods"]).text();
            for fault in &faults {
                println!("without the agent, {}: {}", fault.namespace, fault.command);
                // An earlier fault may have removed the object.
                try_shell(&fault.namespace, &fault.command);
            }
            self.lab.lab(&["node", "start"], &["n2"]).text();
            self.await_repair(&all, "a restart");
        }
    }

    fn restart_deletes_nothing(&self, all: &BTreeSet<Fault>) {
        // A table that is created again gets a new handle.
        let tables = || shell(&self.namespace, "nft -a list ruleset | grep ^table");
        let before = tables();
        let probe = shell(&self.namespace, "ip -o link show svcnet-probe | cut -d: -f1");

        let topics = [
            Topic::Of(Group::Link),
            Topic::Of(Group::Address),
            Topic::Of(Group::Route),
            Topic::Rules,
        ];
        let netns = NetNs::open(&self.namespace).unwrap();
        let mut listener = netns.run(|| ChangeListener::open(&topics)).unwrap().unwrap();
        let open = self
            .paths
            .iter()
            .map(|(from, to)| until("a connection opens", || connect(from, None, *to)));
        let open: Vec<_> = open.collect();

        self.lab.lab(&["node", "stop"], &["n2", "--keep-pods"]).text();
        self.lab.lab(&["node", "start"], &["n2"]).text();
        // Relays are sockets of the agent.
        if proxy_mode().as_deref() != Some("userspace") {
            for (stream, path) in open.into_iter().zip(&self.paths) {
                assert!(
                    request(stream).is_some_and(|body| body.contains("web")),
                    "{path:?}"
                );
            }
        }
        self.await_repair(all, "a restart");

        // The agent's own namespace for probes ends with its process.
        let is_loss = |notification: &Notification| match notification {
            Notification::Event(Event::Link(ChangeKind::Deleted, link)) => link.name != "svcnet-probe",
            Notification::Route(ChangeKind::Deleted, route) => route.link.to_string() != probe,
            Notification::Event(Event::Address(ChangeKind::Deleted, _))
            | Notification::Rule(ChangeKind::Deleted, _) => true,
            _ => false,
        };
        let lost: Vec<_> = listener.drain().unwrap().into_iter().filter(is_loss).collect();
        assert_eq!(lost, []);
        assert_eq!(stable_tables(tables()), stable_tables(before));
    }
}

fn sample<'a>(faults: &[&'a Fault]) -> &'a Fault {
    let mut hasher = DefaultHasher::new();
    (std::env::var("SVCNET_E2E_SEED").ok(), faults[0].kind.as_str()).hash(&mut hasher);
    faults[usize::try_from(hasher.finish() % faults.len() as u64).unwrap()]
}
