//! DNS answers for cluster names with and without 1,000 custom entries, from a lab's server.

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

/// One configuration of the server.
struct Side {
    /// The data of the ConfigMap `coredns-custom`.
    data: Value,
    has_entries: bool,
    /// The results of the current round's batches.
    batches: Samples,
    /// The best results of each round.
    rounds: Samples,
}

pub(crate) fn measure(rounds: usize, seconds: u64) -> Result<()> {
    let lab = Lab::up(&["--nodes=1", "--agent-arg=--upstream-dns=127.0.0.1:5399"]);
    let node = NetNs::open(&lab.namespace("n1"))?;
    let pid = lab::pid(&lab, "n1")?;
    let queries = tempfile::NamedTempFile::new()?;
    fs::write(
        &queries,
        "kubernetes.default.svc.cluster.local A\nwww.example.com.default.svc.cluster.local A\n",
    )?;

    let mut with_entries = Side::new(entries()?, true);
    let mut without_entries = Side::new(json!({}), false);
    for _ in 0..rounds {
        for _ in 0..BATCHES {
            for side in [&mut with_entries, &mut without_entries] {
                side.configure(&lab);

                let before = cpu::of_process(pid)?;
                let run = node.run(|| dnsperf("10.96.0.10", queries.path(), seconds))??;
                let used = cpu::of_process(pid)? - before;

                side.batches.rates.push(run.rate);
                side.batches.costs.push(used / run.answers * 1e6);
            }
        }

        with_entries.finish_round();
        without_entries.finish_round();
    }

    print_pair(
        "DNS answers per second for cluster names: with 1,000 entries, without",
        &with_entries.rounds.rates,
        &without_entries.rounds.rates,
        0,
    );
    print_pair(
        "CPU time for such an answer in us: with 1,000 entries, without",
        &with_entries.rounds.costs,
        &without_entries.rounds.costs,
        2,
    );
    Ok(())
}

impl Side {
    fn new(data: Value, has_entries: bool) -> Self {
        Self {
            data,
            has_entries,
            batches: Samples::default(),
            rounds: Samples::default(),
        }
    }

    /// Returns when the server uses this configuration.
    fn configure(&self, lab: &Lab) {
        let config_map = json!({
            "apiVersion": "v1",
            "kind": "ConfigMap",
            "metadata": {"name": "coredns-custom", "namespace": "kube-system"},
            "data": self.data,
        });
        lab.apply(&config_map.to_string());

        wait_until("the entries have changed", || {
            let has_entries = lab.dig("n1", &["h0.test"]) == ["10.0.0.1"];
            has_entries == self.has_entries
        });
    }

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
