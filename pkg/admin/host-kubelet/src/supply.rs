//! Measures the resources to which the kubelet's eviction thresholds apply.

use std::fs;
use std::path::{Path, PathBuf};

use nix::sys::statvfs::statvfs;
use serde_json::Value;

use crate::eviction::{self, Limit};
use crate::{CONTAINERD_SOCKET, ROOT_DIR};

/// The bytes or inodes behind an eviction signal.
#[derive(Debug)]
pub(crate) struct Supply {
    pub(crate) signal: &'static str,
    /// A directory on the file system; `None` for memory.
    pub(crate) path: Option<PathBuf>,
    pub(crate) capacity: u64,
    pub(crate) free: u64,
}

impl Supply {
    /// Describes the threshold by which a kubelet with these user settings would evict pods now.
    pub(crate) fn crossed_threshold(&self, settings: &Value) -> Option<String> {
        let signal = self.signal;
        let hard = eviction::hard(settings, &eviction::DEFAULTS).remove(signal);
        let soft = settings["evictionSoft"][signal].as_str();
        [("evictionHard", hard), ("evictionSoft", soft)]
            .into_iter()
            .find_map(|(name, text)| {
                let text = text?;
                (self.free < Limit::parse(text)?.of(self.capacity))
                    .then(|| format!("{name}.{signal} ({text})"))
            })
    }

    /// The part of the capacity that the hard threshold withholds from pods.
    pub(crate) fn withheld(&self, settings: &Value) -> u64 {
        let text = eviction::hard(settings, &eviction::DEFAULTS).remove(self.signal);
        text.and_then(Limit::parse)
            .map_or(0, |limit| limit.of(self.capacity))
    }
}

/// Omits what cannot be measured. `socket` is that of the container runtime.
pub(crate) fn measure(data_dir: &Path, socket: Option<&Path>) -> Vec<Supply> {
    let images = socket
        .and_then(|socket| image_dir(data_dir, socket))
        .and_then(|dir| disk(&dir, ["imagefs.available", "imagefs.inodesFree"]));
    let disks = node_disk().into_iter().chain(images).flatten();
    disks
        .chain(memory())
        .filter(|supply| supply.capacity > 0)
        .collect()
}

/// The kubelet derives the free memory from cgroups, so its figure differs somewhat.
pub(crate) fn memory() -> Option<Supply> {
    let meminfo = fs::read_to_string("/proc/meminfo").ok()?;
    let bytes = |key: &str| {
        let value = meminfo.lines().find_map(|line| line.strip_prefix(key))?;
        Some(value.trim().strip_suffix(" kB")?.parse::<u64>().ok()? * 1024)
    };
    Some(Supply {
        signal: "memory.available",
        path: None,
        capacity: bytes("MemTotal:")?,
        free: bytes("MemAvailable:")?,
    })
}

/// The bytes and the inodes of the kubelet's own file system.
pub(crate) fn node_disk() -> Option<[Supply; 2]> {
    disk(Path::new(ROOT_DIR), ["nodefs.available", "nodefs.inodesFree"])
}

/// Knows only the default directory of a runtime that svcnet did not install.
pub(crate) fn image_dir(data_dir: &Path, socket: &Path) -> Option<PathBuf> {
    let dir = if socket == Path::new(CONTAINERD_SOCKET) {
        data_dir.join("containerd")
    } else if socket.ends_with("crio.sock") {
        "/var/lib/containers".into()
    } else {
        "/var/lib/containerd".into()
    };
    dir.exists().then_some(dir)
}

fn disk(dir: &Path, [bytes, inodes]: [&'static str; 2]) -> Option<[Supply; 2]> {
    let stat = statvfs(dir.ancestors().find(|path| path.exists())?).ok()?;
    let size = |blocks: u64| blocks.saturating_mul(stat.fragment_size());
    let supply = |signal, capacity, free| Supply {
        signal,
        path: Some(dir.into()),
        capacity,
        free,
    };
    Some([
        supply(bytes, size(stat.blocks()), size(stat.blocks_available())),
        supply(inodes, stat.files(), stat.files_free()),
    ])
}
