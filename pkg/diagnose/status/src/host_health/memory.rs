//! The memory that is left.

use std::fs;

use svcnet_host_kubelet::inspect::{Resource, Threshold};

use super::facts::Supply;

pub(super) fn read(thresholds: &[Threshold]) -> Result<Supply, String> {
    let text = fs::read_to_string("/proc/meminfo").map_err(|error| format!("the memory ({error})"))?;
    let threshold = |total| {
        let of_memory = thresholds
            .iter()
            .filter(|threshold| matches!(threshold.resource, Resource::Memory));
        of_memory.map(|threshold| threshold.free_min(total)).max()
    };
    parse(&text, threshold).ok_or_else(|| "the memory (/proc/meminfo is incomplete)".to_string())
}

fn parse(meminfo: &str, threshold: impl Fn(u64) -> Option<u64>) -> Option<Supply> {
    let bytes = |name: &str| {
        let value = meminfo.lines().find_map(|line| line.strip_prefix(name))?;
        Some(value.split_whitespace().next()?.parse::<u64>().ok()? << 10)
    };
    let total = bytes("MemTotal:")?;
    let mut free = bytes("MemAvailable:")?;

    let threshold = threshold(total);
    if threshold.is_some() {
        // The kubelet counts active page cache as used, although the kernel could reclaim it.
        let working_set = bytes("Active:")? + bytes("Inactive(anon):")?;
        free = free.min(total.saturating_sub(working_set));
    }
    Some(Supply {
        total,
        free,
        eviction_threshold: threshold.unwrap_or(0),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn active_cache_counts_only_where_a_kubelet_evicts() {
        let text = "MemTotal: 1000 kB\nMemAvailable: 600 kB\nActive: 700 kB\nInactive(anon): 100 kB\n";
        assert_eq!(parse(text, |_| None).unwrap().free, 600 << 10);
        assert_eq!(parse(text, |_| Some(1)).unwrap().free, 200 << 10);
        assert_eq!(parse("MemTotal: 1 kB", |_| None), None);
    }
}
