//! Decides when a disk is too full to keep its trash.

use std::collections::BTreeMap;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use serde::Deserialize;
use serde_json::Value;
use svcnet_model::types::nano_quantity;

const KUBELET_DIR: &str = "/var/lib/kubelet";
/// Where runtimes keep images. svcnet's own containerd uses the data directory.
const IMAGE_DIRS: [&str; 2] = ["/var/lib/containerd", "/var/lib/containers"];
/// The free share, on a disk that no kubelet watches.
const FREE_PERCENT_MIN: f64 = 5.0;
/// The distance from the kubelet's thresholds, which gives the purge a head start.
const MARGIN_PERCENT: f64 = 3.0;
const DEFAULT_THRESHOLDS: [(&str, &str); 4] = [
    ("imagefs.available", "15%"),
    ("imagefs.inodesFree", "5%"),
    ("nodefs.available", "10%"),
    ("nodefs.inodesFree", "5%"),
];

/// The thresholds of a KubeletConfiguration.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Eviction {
    eviction_hard: Option<BTreeMap<String, String>>,
    eviction_soft: Option<BTreeMap<String, String>>,
    merge_default_eviction_settings: Option<bool>,
}

#[derive(Debug, Clone, Copy)]
struct Supply {
    /// The end of the names of the kubelet's signals for it.
    signal: &'static str,
    free: f64,
    /// Zero if the file system has no limit.
    total: f64,
}

/// Whether the disk of `dir` is short of space or inodes. `kubelet` is the kubelet's configuration, if known.
pub(super) fn is_short(dir: &Path, data_dir: &Path, kubelet: Option<&Value>) -> io::Result<bool> {
    let disk = rustix::fs::statvfs(dir)?;
    let bytes = Supply {
        signal: "fs.available",
        free: disk.f_bavail as f64 * disk.f_frsize as f64,
        total: disk.f_blocks as f64 * disk.f_frsize as f64,
    };
    let inodes = Supply {
        signal: "fs.inodesFree",
        free: disk.f_ffree as f64,
        total: disk.f_files as f64,
    };

    let mut watched = IMAGE_DIRS
        .map(Path::new)
        .into_iter()
        .chain([Path::new(KUBELET_DIR), data_dir]);
    let is_watched =
        Path::new(KUBELET_DIR).is_dir() && watched.any(|other| is_same_disk(dir, other).unwrap_or(false));
    let eviction = is_watched.then(|| {
        kubelet
            .and_then(|kubelet| Eviction::deserialize(kubelet).ok())
            .unwrap_or_default()
    });
    Ok(bytes.is_short(eviction.as_ref()) || inodes.is_short(eviction.as_ref()))
}

/// The subvolumes of btrfs share their space, but differ in their device.
fn is_same_disk(one: &Path, other: &Path) -> io::Result<bool> {
    let is_btrfs = nix::sys::statfs::statfs(one)?.filesystem_type() == nix::sys::statfs::BTRFS_SUPER_MAGIC;
    Ok(one.metadata()?.dev() == other.metadata()?.dev()
        || (is_btrfs && rustix::fs::statvfs(one)?.f_blocks == rustix::fs::statvfs(other)?.f_blocks))
}

impl Supply {
    fn is_short(self, eviction: Option<&Eviction>) -> bool {
        let percent_min = eviction
            .into_iter()
            .flat_map(Eviction::thresholds)
            .filter(|(signal, _)| signal.ends_with(self.signal))
            .filter_map(|(_, threshold)| self.percent(threshold))
            .map(|percent| percent + MARGIN_PERCENT)
            .fold(FREE_PERCENT_MIN, f64::max);
        self.total > 0.0 && self.free * 100.0 < self.total * percent_min
    }

    fn percent(self, threshold: &str) -> Option<f64> {
        match threshold.strip_suffix('%') {
            // The kubelet ignores this threshold.
            Some("100") => None,
            Some(percent) => percent.parse().ok(),
            None => Some(nano_quantity(threshold).ok()? as f64 / 1e9 * 100.0 / self.total),
        }
    }
}

impl Eviction {
    fn thresholds(&self) -> Vec<(&str, &str)> {
        let merges = self.merge_default_eviction_settings == Some(true);
        let defaults = DEFAULT_THRESHOLDS.into_iter().filter(|(signal, _)| {
            self.eviction_hard
                .as_ref()
                .is_none_or(|hard| merges && !hard.contains_key(*signal))
        });

        let mut thresholds: Vec<(&str, &str)> = defaults.collect();
        for (signal, threshold) in self.eviction_hard.iter().chain(&self.eviction_soft).flatten() {
            thresholds.push((signal, threshold));
        }
        thresholds
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn supply(signal: &'static str, free_percent: f64) -> Supply {
        Supply {
            signal,
            free: free_percent * 1e9,
            total: 100e9,
        }
    }

    #[test]
    fn a_disk_is_short_before_the_kubelet_evicts() {
        let hard = json!({"imagefs.available": "100%"});
        for (kubelet, signal, percent) in [
            (Value::Null, "fs.available", 5.0),
            (json!({}), "fs.available", 18.0),
            (json!({}), "fs.inodesFree", 8.0),
            (
                json!({"evictionSoft": {"nodefs.available": "30G"}}),
                "fs.available",
                33.0,
            ),
            (
                json!({"evictionHard": {"memory.available": "50%"}}),
                "fs.available",
                5.0,
            ),
            (
                json!({"evictionHard": hard, "mergeDefaultEvictionSettings": true}),
                "fs.available",
                13.0,
            ),
        ] {
            let eviction = Option::<Eviction>::deserialize(&kubelet).unwrap();
            assert!(
                supply(signal, percent - 0.1).is_short(eviction.as_ref()),
                "{kubelet}"
            );
            assert!(
                !supply(signal, percent + 0.1).is_short(eviction.as_ref()),
                "{kubelet}"
            );
        }

        let unlimited = Supply {
            total: 0.0,
            ..supply("fs.inodesFree", 0.0)
        };
        assert!(!unlimited.is_short(Some(&Eviction::default())));
    }
}
