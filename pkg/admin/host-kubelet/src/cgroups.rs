//! Checks the control groups that a kubelet needs.

use std::fs;
use std::path::Path;

use nix::errno::Errno;
use nix::unistd::{AccessFlags, access};
use svcnet_check::Finding;

use crate::findings::{missing, ok};

pub(crate) const ROOT: &str = "/sys/fs/cgroup";

pub(crate) fn is_v2(root: &Path) -> bool {
    root.join("cgroup.controllers").exists()
}

pub(crate) fn check(root: &Path) -> Vec<Finding> {
    const MEMORY: &str = "memory control groups";
    const WHAT: &str = "control groups";

    let listed = fs::read_to_string(root.join("cgroup.controllers")).ok();
    let (mut absent, hierarchy) = match listed {
        Some(_) => (vec!["cpu", "memory", "pids"], root.to_path_buf()),
        None => (
            vec!["cpu", "cpuacct", "cpuset", "memory", "pids"],
            root.join("memory"),
        ),
    };
    let required_count = absent.len();
    absent.retain(|name| match &listed {
        Some(listed) => !listed.split_whitespace().any(|found| found == *name),
        None => !root.join(name).exists(),
    });
    if listed.is_none() && absent.len() == required_count {
        let remedy = "mount them, with OpenRC by `rc-update add cgroups && rc-service cgroups start`";
        return vec![missing(
            WHAT,
            format!("{} has none; remedy: {remedy}", root.display()),
        )];
    }

    let mut findings = Vec::new();
    if !absent.contains(&"memory") {
        findings.push(ok(MEMORY, "on"));
    }
    for name in absent {
        let detail = format!(
            "they are off; remedy: append cgroup_enable={name} to the kernel's command line (on a Raspberry \
             Pi in /boot/firmware/cmdline.txt), and reboot; a container's host must delegate them"
        );
        findings.push(missing(&format!("{name} {WHAT}"), detail));
    }
    if access(&hierarchy, AccessFlags::W_OK) == Err(Errno::EROFS) {
        let detail = "they are read-only; remedy: for an LXC container, set lxc.mount.auto = cgroup:rw";
        findings.push(missing(WHAT, detail.to_string()));
    }
    findings
}

#[cfg(test)]
mod tests {
    use svcnet_check::Verdict;

    use super::*;

    fn lacking(root: &Path) -> Vec<String> {
        let findings = check(root).into_iter();
        findings
            .filter(|finding| finding.verdict == Verdict::Missing)
            .map(|finding| finding.what)
            .collect()
    }

    #[test]
    fn each_missing_controller_is_reported() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path();
        assert_eq!(lacking(root), ["control groups"]);

        for name in ["cpu", "cpuacct", "memory", "pids"] {
            fs::create_dir(root.join(name)).unwrap();
        }
        assert_eq!(lacking(root), ["cpuset control groups"]);

        // As on Raspberry Pi OS.
        fs::write(root.join("cgroup.controllers"), "cpuset cpu io pids\n").unwrap();
        assert_eq!(lacking(root), ["memory control groups"]);

        fs::write(root.join("cgroup.controllers"), "cpuset cpu io memory pids\n").unwrap();
        assert!(lacking(root).is_empty());
    }
}
