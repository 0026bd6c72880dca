//! `/stats/summary`: the CPU and memory usage of this node and its containers, for `kubectl top`.
//!
//! The figures come from `/proc`, because a container has memory and CPU cgroups only if it has limits. The
//! nodes of a lab share one host, so a node's usage is that of its agent and its containers.

use std::collections::BTreeMap;
use std::fs;
use std::time::{Duration, Instant};

use jiff::Timestamp;
use serde_json::{Value, json};

use crate::container::PodAccess;

/// The interval over which CPU usage is measured. With ticks of 10 ms, the resolution is 10 millicores.
const WINDOW: Duration = Duration::from_secs(1);
/// The unit of CPU times in `/proc` (`USER_HZ`), in nanoseconds.
const TICK_NS: u128 = 10_000_000;

/// The `podRef` of a pod's statistics.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct PodRef<'a> {
    namespace: &'a str,
    name: &'a str,
    uid: Option<&'a str>,
}

#[derive(Debug, Clone, Copy)]
struct Usage {
    nanocores: u64,
    bytes: u64,
}

/// Measures for [`WINDOW`], during which it blocks.
pub(super) fn measure(node: &str, pods: &dyn PodAccess) -> Value {
    let containers = pods.containers();
    let agent = [std::process::id()];

    let started = Instant::now();
    let agent_before = ticks(&agent);
    let before: Vec<u64> = containers
        .iter()
        .map(|(_, container)| ticks(&container.processes()))
        .collect();
    std::thread::sleep(WINDOW);

    let mut total = Usage::since(started, agent_before, &agent);
    let mut by_pod: BTreeMap<_, Vec<Value>> = BTreeMap::new();
    for ((reference, container), before) in containers.iter().zip(before) {
        let processes = container.processes();
        if processes.is_empty() {
            continue;
        }

        let usage = Usage::since(started, before, &processes);
        total.nanocores = total.nanocores.saturating_add(usage.nanocores);
        total.bytes = total.bytes.saturating_add(usage.bytes);
        let pod = PodRef {
            namespace: &reference.namespace,
            name: &reference.pod,
            uid: reference.uid.as_deref(),
        };
        let stats = usage.stats("name", &reference.container);
        by_pod.entry(pod).or_default().push(stats);
    }

    let pods = by_pod.into_iter().map(|(pod, containers)| {
        let reference = json!({"name": pod.name, "namespace": pod.namespace, "uid": pod.uid});
        json!({"podRef": reference, "containers": containers})
    });
    json!({"node": total.stats("nodeName", node), "pods": pods.collect::<Value>()})
}

impl Usage {
    /// Measures processes that had used `ticks_before` at the time `started`.
    fn since(started: Instant, ticks_before: u64, processes: &[u32]) -> Self {
        let used_ns = u128::from(ticks(processes).saturating_sub(ticks_before)) * TICK_NS;
        let nanocores = used_ns * 1_000_000_000 / started.elapsed().as_nanos().max(1);

        Self {
            nanocores: u64::try_from(nanocores).unwrap_or(u64::MAX),
            bytes: processes.iter().filter_map(|pid| memory(*pid)).sum(),
        }
    }

    fn stats(self, name_field: &str, name: &str) -> Value {
        let time = format!("{:.0}", Timestamp::now());
        json!({
            name_field: name,
            "cpu": {"time": time, "usageNanoCores": self.nanocores},
            "memory": {"time": time, "workingSetBytes": self.bytes},
        })
    }
}

/// The CPU time of processes and of the children that they have waited for.
fn ticks(processes: &[u32]) -> u64 {
    processes
        .iter()
        .filter_map(|pid| fs::read_to_string(format!("/proc/{pid}/stat")).ok())
        .filter_map(|stat| parse_ticks(&stat))
        .sum()
}

/// Adds fields 14 to 17 of proc_pid_stat(5). Field 2 is the program's name, which may contain anything.
fn parse_ticks(stat: &str) -> Option<u64> {
    let (_, fields) = stat.rsplit_once(')')?;
    fields
        .split_whitespace()
        .skip(11)
        .take(4)
        .map(|field| field.parse::<u64>().ok())
        .sum()
}

/// A process's memory in bytes. Shared pages count proportionally where the kernel permits it: all stand-ins
/// run the same binary.
fn memory(pid: u32) -> Option<u64> {
    let kibibytes =
        proc_field(pid, "smaps_rollup", "Pss:").or_else(|| proc_field(pid, "status", "VmRSS:"))?;
    Some(kibibytes * 1024)
}

/// The number that follows `name` in a file of `/proc/PID`.
fn proc_field(pid: u32, file: &str, name: &str) -> Option<u64> {
    let text = fs::read_to_string(format!("/proc/{pid}/{file}")).ok()?;
    let value = text.lines().find_map(|line| line.strip_prefix(name))?;
    value.split_whitespace().next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_name_of_a_program_does_not_shift_the_fields() {
        let stat = "7 (a) R (b) S 1 7 7 0 -1 4194560 100 200 0 0 1 20 300 4000 20 0 1 0 5";
        assert_eq!(parse_ticks(stat), Some(4321));
    }

    #[test]
    fn a_node_without_pods_has_the_usage_of_its_agent() {
        let summary = measure("n1", &crate::pod::Pods::default());

        assert_eq!(summary["node"]["nodeName"], "n1");
        assert_eq!(summary["pods"], json!([]));
        assert!(summary["node"]["memory"]["workingSetBytes"].as_u64().unwrap() > 1 << 20);
        assert!(summary["node"]["cpu"]["usageNanoCores"].is_u64());
    }
}
