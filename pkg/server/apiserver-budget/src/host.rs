//! The memory that this process may use: that of its host, unless a cgroup allows less.

use std::fs;
use std::path::Path;

use svcnet_files::mountinfo::{self, Mount};

/// Reads a file, if it exists.
type Read<'a> = &'a dyn Fn(&Path) -> Option<String>;

/// The lowest limit on the memory of this process, in bytes. `None` if none can be read.
pub fn memory_limit() -> Option<u64> {
    let mounts = mountinfo::read().unwrap_or_default();
    lowest_limit(&mounts, &|path| fs::read_to_string(path).ok())
}

fn lowest_limit(mounts: &[Mount], read: Read<'_>) -> Option<u64> {
    let meminfo = read(Path::new("/proc/meminfo")).unwrap_or_default();
    let host = field(&meminfo, "MemTotal:").map(|kib| kib.saturating_mul(1024));

    let groups = read(Path::new("/proc/self/cgroup")).unwrap_or_default();
    let limits = groups.lines().flat_map(|line| {
        mounts
            .iter()
            .filter_map(move |mount| cgroup_limit(line, mount, read))
    });
    limits.chain(host).min()
}

/// The limit of the group in a line of `/proc/self/cgroup` and of its ancestors, if `mount` shows them.
fn cgroup_limit(line: &str, mount: &Mount, read: Read<'_>) -> Option<u64> {
    let (_, line) = line.split_once(':')?;
    let (controllers, group) = line.split_once(':')?;
    // A container may have only its own part of the hierarchy mounted.
    let group = Path::new(group).strip_prefix(&mount.root).ok()?;

    match mount.fs_type.as_str() {
        // Beyond `memory.high`, the kernel throttles the process. A file without a limit contains `max`.
        "cgroup2" if controllers.is_empty() => group
            .ancestors()
            .flat_map(|group| ["memory.max", "memory.high"].map(|file| mount.point.join(group).join(file)))
            .filter_map(|path| read(&path)?.trim().parse().ok())
            .min(),
        "cgroup" if controllers.split(',').any(|name| name == "memory") => {
            let statistics = read(&mount.point.join(group).join("memory.stat"))?;
            field(&statistics, "hierarchical_memory_limit ")
        }
        _ => None,
    }
}

/// The number in the line that starts with `key`.
fn field(text: &str, key: &str) -> Option<u64> {
    let value = text.lines().find_map(|line| line.strip_prefix(key))?;
    value.split_whitespace().next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    const V1: &str = "40 36 0:36 /docker/a /cg rw - cgroup cgroup rw,memory\n";
    const V2: &str = "46 36 0:42 / /cg rw - cgroup2 cgroup2 rw\n";

    /// The limit on a host with 1,024 bytes.
    fn limit(mounts: &str, groups: &str, files: &[(&str, &str)]) -> Option<u64> {
        let proc = [
            ("/proc/meminfo", "MemTotal:   1 kB\n"),
            ("/proc/self/cgroup", groups),
        ];
        lowest_limit(&mountinfo::parse(mounts.as_bytes()), &|path| {
            let (_, text) = proc
                .iter()
                .chain(files)
                .find(|(name, _)| Path::new(name) == path)?;
            Some((*text).to_string())
        })
    }

    #[test]
    fn the_lowest_limit_of_a_group_and_its_ancestors_applies() {
        for file in ["/cg/a/b:c/memory.high", "/cg/a/memory.max", "/cg/memory.max"] {
            let files = [
                ("/cg/a/b:c/memory.max", "900\n"),
                ("/cg/a/memory.high", "max\n"),
                ("/cg/other/memory.max", "1\n"),
                (file, "500\n"),
            ];
            assert_eq!(limit(V2, "0::/a/b:c\n", &files), Some(500), "{file}");
        }
        assert_eq!(limit(V2, "0::/\n", &[("/cg/memory.max", "500\n")]), Some(500));
    }

    #[test]
    fn version_1_is_read_below_the_root_of_its_mount() {
        let files = [("/cg/b/memory.stat", "rss 1\nhierarchical_memory_limit 500\n")];
        assert_eq!(
            limit(V1, "5:cpu:/\n4:memory:/docker/a/b\n0::/\n", &files),
            Some(500)
        );
        assert_eq!(limit(V1, "5:cpu:/docker/a/b\n4:memory:/b\n", &files), Some(1024));
    }

    #[test]
    fn the_host_is_the_limit_otherwise() {
        assert_eq!(limit(V2, "0::/\n", &[("/cg/memory.max", "5000\n")]), Some(1024));
        assert_eq!(limit("", "0::/a\n", &[]), Some(1024));
        assert_eq!(lowest_limit(&[], &|_| None), None);
    }
}
