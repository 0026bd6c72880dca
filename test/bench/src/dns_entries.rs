//! DNS answers for cluster names with and without 1,000 custom entries, from a lab's server.

use std::fmt::Write as _;
use std::fs;

use anyhow::Result;
use serde_json::json;
use svcnet_e2e::Lab;
use svcnet_netlink::netns::NetNs;

use crate::dns::{dnsperf, print_pair};
use crate::lab::wait_until;
use crate::{cpu, lab};

/// The number of entries of each of the five kinds.
const ENTRIES: usize = 200;
/// Each round alternates this often between both sides, and reports the best result of each.
const BATCHES: usize = 3;

pub(crate) fn measure(rounds: usize, seconds: u64) -> Result<()> {
    let lab = Lab::up(&["--nodes=1", "--agent-arg=--upstream-dns=127.0.0.1:5399"]);
    let node = NetNs::open(&lab.namespace("n1"))?;
    let pid = lab::pid(&lab, "n1")?;
    let queries = tempfile::NamedTempFile::new()?;
    fs::write(
        &queries,
        "kubernetes.default.svc.cluster.local A\nwww.example.com.default.svc.cluster.local A\n",
    )?;

    let mut rates = [Vec::new(), Vec::new()];
    let mut costs = [Vec::new(), Vec::new()];
    let sides = [entries()?, json!({})];
    for _ in 0..rounds {
        let mut best_rates = [0.0; 2];
        let mut best_costs = [f64::INFINITY; 2];
        for (side, data) in sides.iter().enumerate().cycle().take(2 * BATCHES) {
            let metadata = json!({"name": "coredns-custom", "namespace": "kube-system"});
            lab.apply(
                &json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": data})
                    .to_string(),
            );
            wait_until("the entries have changed", || {
                let has_entries = lab.dig("n1", &["h0.test"]) == ["10.0.0.1"];
                has_entries == (side == 0)
            });

            let before = cpu::of_process(pid)?;
            let run = node.run(|| dnsperf("10.96.0.10", queries.path(), seconds))??;
            let cost = (cpu::of_process(pid)? - before) / run.answers * 1e6;
            best_rates[side] = run.rate.max(best_rates[side]);
            best_costs[side] = cost.min(best_costs[side]);
        }
        for side in 0..sides.len() {
            rates[side].push(best_rates[side]);
            costs[side].push(best_costs[side]);
        }
    }

    print_pair(
        "DNS answers per second for cluster names: with 1,000 entries, without",
        &rates,
        0,
    );
    print_pair(
        "CPU time for such an answer in us: with 1,000 entries, without",
        &costs,
        2,
    );
    Ok(())
}

fn entries() -> Result<serde_json::Value> {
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
