//! Thousands of NetworkPolicies on one node: the time from receiving a change to having it programmed, and
//! the cost of a connection under policy.

use std::net::{IpAddr, Ipv4Addr};
use std::time::Instant;

use anyhow::{Context, Result};
use serde_json::json;
use svcnet_netlink::nft::{Family, Socket};
use svcnet_policy::apply;
use svcnet_policy::engine::Engine;
use svcnet_policy::layout;
use svcnet_policy::model::{ObjectKey, Policy};
use svcnet_policy::view::PodFacts;

use crate::path::{DIRECT, Path};
use crate::stats::{median, percentile, ratios, row};
use crate::synthetic;

/// Number of namespaces that policies and pods are spread over.
const NAMESPACES: u32 = 100;
const CHANGES: u32 = 200;
const FAMILIES: [Family; 1] = [Family::Ip];

/// Rates per second, one for each round.
#[derive(Default)]
struct Rates {
    connections: Vec<f64>,
    bits: Vec<f64>,
}

/// The seconds that each change of one kind took.
struct ChangeTimes {
    what: &'static str,
    seconds: Vec<f64>,
}

fn format_rate(values: &[f64]) -> String {
    format!("{:.0}", median(values))
}

fn gigabits(values: &[f64]) -> String {
    format!("{:.1} Gbit/s", median(values) / 1e9)
}

/// Prints the rows for this many policies and pods on one node.
pub(crate) fn measure(policies: u32, pods: u32, rounds: usize, connections: u32) -> Result<()> {
    let path = Path::new(0, synthetic::nftables)?;
    let cluster = Cluster::new(policies, pods);
    let (mut engine, load) = path.node().run(|| cluster.load())??;

    let size = format!("{policies} NetworkPolicies, {pods} pods of the node");
    for ChangeTimes { what, seconds } in path.node().run(|| cluster.change(&mut engine))?? {
        let times = format!(
            "{:.2} ms (p99 {:.2})",
            median(&seconds) * 1e3,
            percentile(&seconds, 0.99) * 1e3
        );
        row(&format!("{what}, event to commit, {size}"), &times, "", "");
    }
    row(
        &format!("all of them programmed, {size}"),
        &format!("{load:.2} s"),
        "",
        "",
    );

    let mut isolated = Rates::default();
    let mut baseline = Rates::default();
    for _ in 0..rounds {
        isolated.connections.push(path.connect(connections)?);
        isolated.bits.push(path.stream(1.0)?);

        path.node().run(remove_table)??;
        baseline.connections.push(path.connect(connections)?);
        baseline.bits.push(path.stream(1.0)?);

        let plan = engine.take_all();
        path.node()
            .run(|| apply::rebuild(&mut Socket::open()?, &FAMILIES, &plan))??;
    }

    let what =
        format!("connections per second to a pod that two of {policies} policies isolate, against no policy");
    row(
        &what,
        &format_rate(&isolated.connections),
        &format_rate(&baseline.connections),
        &format_ratio(&isolated.connections, &baseline.connections),
    );
    row(
        "throughput to the same",
        &gigabits(&isolated.bits),
        &gigabits(&baseline.bits),
        &format_ratio(&isolated.bits, &baseline.bits),
    );
    Ok(())
}

fn format_ratio(ours: &[f64], theirs: &[f64]) -> String {
    format!("{:.2}", median(&ratios(ours, theirs)))
}

/// Seconds to make a change and to commit it.
fn time_change(engine: &mut Engine, socket: &mut Socket, change: impl FnOnce(&mut Engine)) -> Result<f64> {
    let start_time = Instant::now();
    change(engine);
    apply::change(socket, &engine.take_plan())?;
    Ok(start_time.elapsed().as_secs_f64())
}

fn remove_table() -> Result<()> {
    Socket::open()?.remove(&layout::table(Family::Ip))?;
    Ok(())
}

/// Policies and pods, by number.
struct Cluster {
    policies: u32,
    pods: u32,
}

impl Cluster {
    fn new(policies: u32, pods: u32) -> Self {
        Self { policies, pods }
    }

    fn namespace(number: u32) -> String {
        format!("ns-{}", number % NAMESPACES)
    }

    /// About two policies isolate each pod; they allow the pods of the next label, and a network.
    fn policy(&self, number: u32, port: u16) -> Result<(ObjectKey, Policy)> {
        let namespace = Self::namespace(number);
        let labels = (self.pods / NAMESPACES).max(1);
        let own = number / NAMESPACES % labels;
        let next = (own + 1) % labels;
        let network = number % 200;

        let from_pods = json!({
            "from": [{"podSelector": {"matchLabels": {"app": format!("a{next}")}}}],
            "ports": [
                {"port": port, "endPort": port + 1},
                {"port": 8000, "endPort": 8010},
            ],
        });
        let block = json!({
            "cidr": format!("10.{network}.0.0/16"),
            "except": [format!("10.{network}.1.0/24")],
        });
        let object = json!({
            "metadata": {},
            "spec": {
                "podSelector": {"matchLabels": {"app": format!("a{own}")}},
                "ingress": [from_pods, {"from": [{"ipBlock": block}]}],
            },
        });

        let (policy, _) = Policy::parse(&namespace, &serde_json::from_value(object)?).context("a policy")?;
        Ok((ObjectKey::new(namespace, format!("policy-{number}")), policy))
    }

    fn pod(number: u32, label: u32, address: Ipv4Addr, local: bool) -> (ObjectKey, PodFacts) {
        let facts = PodFacts {
            labels: [("app".to_string(), format!("a{label}"))].into(),
            addresses: vec![IpAddr::V4(address)],
            local,
            ..PodFacts::default()
        };
        (
            ObjectKey::new(Self::namespace(number), format!("pod-{number}")),
            facts,
        )
    }

    fn address(number: u32) -> Ipv4Addr {
        Ipv4Addr::from_bits(Ipv4Addr::new(10, 245, 0, 0).to_bits() + number)
    }

    fn load(&self) -> Result<(Engine, f64)> {
        let start_time = Instant::now();
        let mut engine = Engine::new(&FAMILIES);
        for number in 0..NAMESPACES {
            engine.set_namespace(&Self::namespace(number), Some(Default::default()));
        }
        for number in 0..self.pods {
            // The first pod is the one that clients connect to.
            let address = if number == 0 {
                DIRECT
            } else {
                Self::address(number)
            };
            let (key, pod) = Self::pod(number, number / NAMESPACES, address, true);
            engine.set_pod(&key, Some(pod));
        }

        // The client is in the first pod's namespace, on another node.
        let client_number = self.pods + NAMESPACES - self.pods % NAMESPACES;
        let (key, client) = Self::pod(client_number, 1, Ipv4Addr::new(10, 244, 2, 2), false);
        engine.set_pod(&key, Some(client));

        for number in 0..self.policies {
            let (key, policy) = self.policy(number, 80)?;
            engine.set_policy(&key, Some(policy));
        }

        // The full cost, starting with an empty kernel.
        let plan = engine.take_all();
        apply::rebuild(&mut Socket::open()?, &FAMILIES, &plan)?;
        Ok((engine, start_time.elapsed().as_secs_f64()))
    }

    /// Changes of each kind, one by one.
    fn change(&self, engine: &mut Engine) -> Result<Vec<ChangeTimes>> {
        let mut socket = Socket::open()?;
        let mut remote_pod_added = Vec::new();
        let mut local_pod_added = Vec::new();
        let mut policy_changed = Vec::new();
        let mut policy_added = Vec::new();
        let mut policy_deleted = Vec::new();

        for number in 0..CHANGES {
            let other = self.pods * 2 + number;
            let label = number % 50;
            for (samples, local) in [(&mut remote_pod_added, false), (&mut local_pod_added, true)] {
                let number = if local { other + CHANGES } else { other };
                let (key, pod) = Self::pod(number, label, Self::address(number), local);
                samples.push(time_change(engine, &mut socket, |engine| {
                    engine.set_pod(&key, Some(pod.clone()));
                })?);
            }

            let (key, policy) = self.policy(number * 7 % self.policies.max(1), 443)?;
            policy_changed.push(time_change(engine, &mut socket, |engine| {
                engine.set_policy(&key, Some(policy.clone()));
            })?);

            let (key, policy) = self.policy(self.policies + number, 81)?;
            for (samples, policy) in [(&mut policy_added, Some(policy)), (&mut policy_deleted, None)] {
                samples.push(time_change(engine, &mut socket, |engine| {
                    engine.set_policy(&key, policy.clone());
                })?);
            }
        }

        Ok(vec![
            ChangeTimes {
                what: "a pod elsewhere comes",
                seconds: remote_pod_added,
            },
            ChangeTimes {
                what: "a pod of this node comes",
                seconds: local_pod_added,
            },
            ChangeTimes {
                what: "a policy changes",
                seconds: policy_changed,
            },
            ChangeTimes {
                what: "a policy comes",
                seconds: policy_added,
            },
            ChangeTimes {
                what: "a policy goes",
                seconds: policy_deleted,
            },
        ])
    }
}
