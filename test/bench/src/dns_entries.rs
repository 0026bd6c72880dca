//! DNS answers for cluster names from a lab's server: with and without 1,000 custom entries, and with and
//! without a domain rule for another pod.
//!
//! The speed of a shared machine changes within seconds. So two labs alternate in short batches, one with the
//! feature and one without, and they swap those roles in the middle of each round.

use std::fmt::Write as _;
use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use serde_json::{Value, json};
use svcnet_e2e::{Lab, wait_until};
use svcnet_netlink::netns::NetNs;

use crate::dns::{Samples, dnsperf, print_pair};
use crate::stats::mean;
use crate::{cpu, lab};

/// The number of entries of each of the five kinds.
const ENTRIES: usize = 200;
/// The number of batches of each side in half a round.
const BATCHES: u32 = 10;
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
    /// The mean results of each round.
    rounds: Samples,
}

pub(crate) fn measure(rounds: usize, seconds: u64) -> Result<()> {
    let args = ["--nodes=1", "--agent-arg=--upstream-dns=127.0.0.1:5399"];
    let labs = [Lab::up(&args), Lab::up(&args)];
    compare(&labs, Feature::Entries, "n1", rounds, seconds)?;

    for lab in &labs {
        set_entries(lab, false)?;
        lab.apply(POLICY_DEFINITION);
        wait_until("the kind is served", || {
            lab.kubectl(&["get", "clusternetworkpolicies"]).ok
        });
        lab.pod("limited", "n1", "egress=limited");
        lab.pod("free", "n1", "egress=free");
    }
    compare(&labs, Feature::DomainRule, "free", rounds, seconds)
}

/// Queries from the labs' member `client`, alternately with and without a feature.
fn compare(
    [first, second]: &[Lab; 2],
    feature: Feature,
    client: &str,
    rounds: usize,
    seconds: u64,
) -> Result<()> {
    let duration = Duration::from_secs(seconds) / (2 * BATCHES);
    let queries = tempfile::NamedTempFile::new()?;
    fs::write(
        &queries,
        "kubernetes.default.svc.cluster.local A\nwww.example.com.default.svc.cluster.local A\n",
    )?;

    let mut with = Side::default();
    let mut without = Side::default();
    for _ in 0..rounds {
        for [enabled, disabled] in [[first, second], [second, first]] {
            feature.set(enabled, true)?;
            feature.set(disabled, false)?;

            for _ in 0..BATCHES {
                with.run_batch(enabled, client, queries.path(), duration)?;
                without.run_batch(disabled, client, queries.path(), duration)?;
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
        lab.kubectl(&[
            "delete",
            "clusternetworkpolicy",
            "allowlist",
            "--ignore-not-found",
        ])
        .text();
    }

    wait_until("the rule has changed", || {
        let table = lab.exec("n1", &["nft", "list", "table", "ip", "svcnet-policy"]);
        table.out.contains("jump admin-out/allowlist") == is_enabled
    });
}

impl Feature {
    fn set(self, lab: &Lab, is_enabled: bool) -> Result<()> {
        match self {
            Self::Entries => set_entries(lab, is_enabled)?,
            Self::DomainRule => set_domain_rule(lab, is_enabled),
        }
        Ok(())
    }
}

impl Side {
    fn run_batch(&mut self, lab: &Lab, client: &str, queries: &Path, duration: Duration) -> Result<()> {
        let client = NetNs::open(&lab.namespace(client))?;
        let pid = lab::pid(lab, "n1")?;

        let before = cpu::of_process(pid)?;
        let run = client.run(|| dnsperf("10.96.0.10", queries, duration))??;
        let used = cpu::of_process(pid)? - before;

        self.batches.rates.push(run.rate);
        self.batches.costs.push(used / run.answers * 1e6);
        Ok(())
    }

    fn finish_round(&mut self) {
        let batches = std::mem::take(&mut self.batches);
        self.rounds.rates.push(mean(&batches.rates));
        self.rounds.costs.push(mean(&batches.costs));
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
