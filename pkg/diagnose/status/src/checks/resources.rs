//! Disks, memory and process IDs that run out.
//!
//! The texts give limits instead of current amounts, because the live views treat a changed text as a new
//! finding.

use svcnet_model::read::condition::ConditionStatus;
use svcnet_model::read::node;
use svcnet_store::FREE_MIN;
use svcnet_why::Cluster;

use crate::catalogue::FindingId as Id;
use crate::finding::{Detail, Finding};
use crate::host_health::{Disk, DiskState, DiskUse, Hosts, Installation, Supply};

/// A warning comes this share of the total before eviction or exhaustion, up to a maximum for each resource.
const MARGIN_PERCENT: u64 = 5;
const DISK_MARGIN_BYTES_MAX: u64 = 20 << 30;
const MEMORY_MARGIN_BYTES_MAX: u64 = 512 << 20;
const INODE_MARGIN_MAX: u64 = 1_000_000;
/// Processes keep releasing a few inodes, so an exhausted file system rarely has none.
const INODES_FREE_MIN: u64 = 16;

/// Ordered by urgency, the most urgent first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Shortage {
    Exhausted,
    Evicting,
    Low,
}

pub(super) fn check(node: &str, host: &Installation) -> Vec<Finding> {
    let mut found: Vec<Finding> = host
        .disks
        .iter()
        .filter_map(|disk| disk_finding(node, disk))
        .collect();

    // Only the kubelet knows whether it evicts, because it measures control groups.
    if let Some(memory) = host.memory
        && let Some((_, amount)) = shortage(memory, 0, MEMORY_MARGIN_BYTES_MAX, byte_text)
    {
        let finding = Finding::of_node(Id::MemoryLow, node, format!("memory is low: {amount}"));
        found.push(finding.remedy(Id::MemoryLow.remedy()));
    }
    found
}

fn disk_finding(node: &str, disk: &Disk) -> Option<Finding> {
    let (id, state) = match &disk.state {
        DiskState::ReadOnly => (Id::DiskReadOnly, "is read-only".to_string()),
        DiskState::Hung => (Id::DiskUnavailable, "does not respond".to_string()),
        DiskState::Failed(why) => (Id::DiskUnavailable, format!("is unavailable: {why}")),
        DiskState::Writable { bytes, inodes } => {
            let free_min = if disk.uses.contains(&DiskUse::Data) {
                FREE_MIN
            } else {
                FREE_MIN.min(bytes.total / 100)
            };
            let bytes = shortage(*bytes, free_min, DISK_MARGIN_BYTES_MAX, byte_text);
            let inodes = shortage(*inodes, INODES_FREE_MIN, INODE_MARGIN_MAX, |count| {
                format!("{count} inodes")
            });

            match bytes.into_iter().chain(inodes).min()? {
                (Shortage::Exhausted, amount) => (Id::DiskFull, format!("is full: {amount}")),
                (Shortage::Evicting, amount) => (Id::DiskPressure, format!("is too full for pods: {amount}")),
                (Shortage::Low, amount) => (Id::DiskNearlyFull, format!("is nearly full: {amount}")),
            }
        }
    };

    let uses: Vec<&str> = disk.uses.iter().copied().map(use_text).collect();
    let cause = format!("the disk at {} ({}) {state}", disk.path, uses.join(", "));
    let remedy = if id == Id::DiskFull {
        Id::DiskNearlyFull.remedy()
    } else {
        id.remedy()
    };
    Some(
        Finding::of_node(id, node, cause)
            .remedy(remedy)
            .detail(Detail::Disk(disk.uses.clone())),
    )
}

fn shortage(
    supply: Supply,
    free_min: u64,
    margin_max: u64,
    text: fn(u64) -> String,
) -> Option<(Shortage, String)> {
    let Supply {
        total,
        free,
        eviction_threshold,
    } = supply;
    let margin = (total / 100 * MARGIN_PERCENT).min(margin_max);
    let limits = [
        (Shortage::Exhausted, free_min),
        (Shortage::Evicting, eviction_threshold),
        (
            Shortage::Low,
            eviction_threshold.max(free_min).saturating_add(margin),
        ),
    ];
    let (shortage, limit) = limits.into_iter().find(|(_, limit)| total > 0 && free < *limit)?;

    let mut amount = format!("less than {} of {} are free", text(limit), text(total));
    if eviction_threshold > 0 {
        amount += &format!(", and the kubelet evicts pods below {}", text(eviction_threshold));
    }
    Some((shortage, amount))
}

/// Adds the pressure that kubelets report, unless a measurement already shows it.
pub(super) fn add_conditions(found: &mut Vec<Finding>, hosts: &Hosts<'_>, cluster: &Cluster) {
    for node in &cluster.nodes {
        // The conditions of a silent kubelet are outdated.
        if node::readiness(node) == Some(ConditionStatus::Unknown) {
            continue;
        }

        let name = node.metadata.name.as_deref().unwrap_or_default();
        let is_here = |finding: &Finding| finding.node.as_deref() == Some(name);
        let has =
            |type_| node::condition(node, type_).is_some_and(|it| ConditionStatus::True.matches(&it.status));
        let pressure = |id: Id, resource: &str| {
            let cause = format!("the kubelet reports too {resource}, so it evicts and rejects pods");
            Finding::of_node(id, name, cause)
        };

        if has("MemoryPressure") {
            found.retain(|finding| !(is_here(finding) && finding.id == Id::MemoryLow));
            found.push(pressure(Id::MemoryPressure, "little memory").remedy(Id::MemoryPressure.remedy()));
        }
        if has("PIDPressure") {
            found.push(pressure(Id::PidPressure, "many processes").remedy(Id::PidPressure.remedy()));
        }

        let measured = found
            .iter()
            .filter(|finding| is_here(finding) && finding.is_disk_of(DiskUse::Pods));
        let ids: Vec<Id> = measured.map(|finding| finding.id).collect();
        if has("DiskPressure") && !ids.contains(&Id::DiskFull) && !ids.contains(&Id::DiskPressure) {
            let host = hosts.get(name).and_then(|host| host.installation.as_ref());
            let remedy = if ids.is_empty() && host.is_some_and(|host| host.unchecked.is_empty()) {
                "enough space is free now: wait for the kubelet's evictionPressureTransitionPeriod"
            } else {
                Id::DiskPressure.remedy()
            };
            let finding = pressure(Id::DiskPressure, "little disk space").remedy(remedy);
            found.push(finding.detail(Detail::Disk([DiskUse::Pods].into())));
        }
    }
}

fn use_text(use_: DiskUse) -> &'static str {
    match use_ {
        DiskUse::Data => "data directory",
        DiskUse::Pods => "pods",
        DiskUse::Volumes => "volumes",
        DiskUse::Snapshots => "snapshots",
    }
}

fn byte_text(bytes: u64) -> String {
    if bytes >= 10 << 30 {
        format!("{} GiB", bytes.div_ceil(1 << 30))
    } else {
        format!("{} MiB", bytes.div_ceil(1 << 20))
    }
}
