//! DNS answers for cluster names from a lab's server: with and without 1,000 custom entries, and with and
//! without a domain rule for another pod.

use std::fmt::Write as _;
use std::fs;

use anyhow::Result;
use serde_json::{Value, json};
use svcnet_e2e::Lab;
use svcnet_netlink::netns::NetNs;

use crate::dns::{Samples, dnsperf, print_pair};
use crate::lab::wait_until;
use crate::{cpu, lab};

/// The number of entries of each of the five kinds.
const ENTRIES: usize = 200;
/// Each round alternates this often between both sides, and reports the best result of each.
const BATCHES: usize = 3;
const POLICY_DEFINITION: &str = include_str!("../../e2e/lived-in/cluster-policy-definition.yaml");

/// A feature that must not slow down the queries that do not use it.
#[derive(Debug, Clone, Copy)]
enum Feature {
    Entries,
    /// A domain rule for a pod other than the client.
    DomainRule,
}

/// The results with or without a feature.
#[derive(Default)]
struct Side {
    /// The results of the current round's batches.
    batches: Samples,
    /// The best results of each round.
    rounds: Samples,
}

pub(crate) fn measure(rounds: usize, seconds: u64) -> Result<()> {
    let lab = Lab::up(&["--nodes=1", "--agent-arg=--upstream-dns=127.0.0.1:5399"]);
    compare(&lab, Feature::Entries, "n1", rounds, seconds)?;

    lab.apply(POLICY_DEFINITION);
    wait_until("the kind is served", || {
        lab.kubectl(&["get", "clusternetworkpolicies"]).ok
    });
    lab.pod("limited", "n1", "egress=limited");
    lab.pod("free", "n1", "egress=free");
    compare(&lab, Feature::DomainRule, "free", rounds, seconds)
}

/// Queries from the lab's member `client`, alternately with and without a feature.
fn compare(lab: &Lab, feature: Feature, client: &str, rounds: usize, seconds: u64) -> Result<()> {
    let client = NetNs::open(&lab.namespace(client))?;
    let pid = lab::pid(lab, "n1")?;
    let queries = tempfile::NamedTempFile::new()?;
    fs::write(
        &queries,
        "kubernetes.default.svc.cluster.local A\nwww.example.com.default.svc.cluster.local A\n",
    )?;

    let mut with = Side::default();
    let mut without = Side::default();
    for _ in 0..rounds {
        for _ in 0..BATCHES {
            for (side, is_enabled) in [(&mut with, true), (&mut without, false)] {
                match feature {
                    Feature::Entries => set_entries(lab, is_enabled)?,
                    Feature::DomainRule => set_domain_rule(lab, is_enabled),
                }

                let before = cpu::of_process(pid)?;
                let run = client.run(|| dnsperf("10.96.0.10", queries.path(), seconds))??;
                let used = cpu::of_process(pid)? - before;

                side.batches.rates.push(run.rate);
                side.batches.costs.push(used / run.answers * 1e6);
            }
        }

        with.finish_round();
        without.finish_round();
    }

    let sides = match feature {
        Feature::Entries => "with 1,000 entries, without",
        Feature::DomainRule => "with another pod's domain rule, without",
    };
    print_pair(
        &format!("DNS answers per second for cluster names: {sides}"),
        &with.rounds.rates,
        &without.rounds.rates,
        0,
    );
    print_pair(
        &format!("CPU time for such an answer in us: {sides}"),
        &with.rounds.costs,
        &without.rounds.costs,
        2,
    );
    Ok(())
}

/// Returns when the server uses this configuration.
fn set_entries(lab: &Lab, is_enabled: bool) -> Result<()> {
    let data = if is_enabled { entries()? } else { json!({}) };
    let config_map = json!({
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": {"name": "coredns-custom", "namespace": "kube-system"},
        "data": data,
    });
    lab.apply(&config_map.to_string());

    wait_until("the entries have changed", || {
        let has_entries = lab.dig("n1", &["h0.test"]) == ["10.0.0.1"];
        has_entries == is_enabled
    });
    Ok(())
}

/// Returns when the kernel has this configuration.
fn set_domain_rule(lab: &Lab, is_enabled: bool) {
    if is_enabled {
        let policy = json!({
            "apiVersion": "policy.networking.k8s.io/v1alpha2",
            "kind": "ClusterNetworkPolicy",
            "metadata": {"name": "allowlist"},
            "spec": {
                "tier": "Admin",
                "priority": 1,
                "subject": {"pods": {"podSelector": {"matchLabels": {"egress": "limited"}}}},
                "egress": [
                    {"action": "Accept", "to": [{"domainNames": ["*.example.com"]}]},
                    {"action": "Deny", "to": [{"networks": ["0.0.0.0/0"]}]},
                ],
            },
        });
        lab.apply(&policy.to_string());
    } else {
        lab.kubectl(&["delete", "clusternetworkpolicy", "allowlist"])
            .text();
    }

    wait_until("the rule has changed", || {
        let table = lab.exec("n1", &["nft", "list", "table", "ip", "svcnet-policy"]);
        table.out.contains("jump admin-out/allowlist") == is_enabled
    });
}

impl Side {
    fn finish_round(&mut self) {
        let batches = std::mem::take(&mut self.batches);
        let best_rate = batches.rates.into_iter().fold(0.0, f64::max);
        let best_cost = batches.costs.into_iter().fold(f64::INFINITY, f64::min);

        self.rounds.rates.push(best_rate);
        self.rounds.costs.push(best_cost);
    }
}

fn entries() -> Result<Value> {
    let mut hosts = String::new();
    let mut rules = String::new();
    let mut servers = String::new();

    for n in 0..ENTRIES {
        writeln!(hosts, "10.0.0.1 h{n}.test")?;
        writeln!(
            rules,
            "rewrite name r{n}.test kubernetes.default.svc.cluster.local"
        )?;
        writeln!(
            rules,
            r"rewrite name regex (.*)\.x{n}\.test {{1}}.default.svc.cluster.local"
        )?;
        writeln!(
            rules,
            "template IN A t{n}.test {{\nanswer \"{{{{ .Name }}}} 60 IN A 10.0.0.2\"\n}}"
        )?;
        writeln!(servers, "z{n}.test {{\nforward . 127.0.0.1:5398\n}}")?;
    }

    Ok(json!({"a.override": format!("hosts {{\n{hosts}}}\n{rules}"), "a.server": servers}))
}
