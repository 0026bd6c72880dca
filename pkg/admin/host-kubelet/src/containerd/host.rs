//! Detects the properties of the host that containerd's configuration depends on.

use std::fs;
use std::path::Path;

use nix::mount::{MntFlags, MsFlags, mount, umount2};

use super::config::Snapshotter;
use crate::confinement::is_in_user_namespace;
use crate::container_runtime::CgroupDriver;
use crate::search;

/// The bit of CAP_SYS_RESOURCE (capabilities(7)).
const CAP_SYS_RESOURCE: u64 = 1 << 24;

/// Selects the cgroup driver. Where systemd is the init system (sd_booted(3)), it must be the only writer of
/// the cgroup tree.
pub(super) fn cgroup_driver() -> CgroupDriver {
    if !Path::new("/run/systemd/system").is_dir() {
        return CgroupDriver::Cgroupfs;
    }
    driver_with_systemd(
        Path::new("/sys/fs/cgroup"),
        search::host_program("dockerd").is_some(),
    )
}

/// With cgroup v1, Docker uses the cgroupfs driver. systemd removes Docker's cgroups from a hierarchy when
/// the last unit that uses that controller stops, so a host with Docker must use cgroupfs for pods too.
fn driver_with_systemd(cgroup_root: &Path, has_docker: bool) -> CgroupDriver {
    let is_unified = cgroup_root.join("cgroup.controllers").exists();
    // The driver must not change under running pods.
    if is_unified || cgroup_root.join("memory/kubepods.slice").exists() {
        CgroupDriver::Systemd
    } else if has_docker || cgroup_root.join("memory/kubepods").exists() {
        CgroupDriver::Cgroupfs
    } else {
        CgroupDriver::Systemd
    }
}

/// Whether runc may give sandboxes a negative OOM score. If it tries without the right, no pod starts.
pub(super) fn may_lower_oom_score() -> bool {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    has_capability(&status, CAP_SYS_RESOURCE) && !is_in_user_namespace()
}

/// Checks for the parser too, because Debian's kernel enables AppArmor even on hosts that lack its tools.
pub(super) fn can_load_apparmor_profiles() -> bool {
    // A privileged LXC container may see AppArmor without the right to load profiles.
    let interface = fs::OpenOptions::new()
        .write(true)
        .open("/sys/kernel/security/apparmor/.replace");
    let is_denied = interface.is_err_and(|error| error.kind() != std::io::ErrorKind::NotFound);
    search::host_program("apparmor_parser").is_some() && !is_denied && !is_in_user_namespace()
}

fn has_capability(status: &str, capability: u64) -> bool {
    status
        .lines()
        .find_map(|line| line.strip_prefix("CapEff:"))
        .and_then(|bits| u64::from_str_radix(bits.trim(), 16).ok())
        .is_some_and(|bits| bits & capability != 0)
}

/// Selects overlayfs, unless the file system of `root` cannot be its upper layer, as with NFS, another
/// overlayfs, or ZFS before 2.2.
#[expect(clippy::disallowed_methods, reason = "the probe has only empty directories")]
pub(super) fn snapshotter(root: &Path) -> anyhow::Result<Snapshotter> {
    // Existing snapshots prove that it works, even if the disk is too full for a test.
    if has_snapshots(root, Snapshotter::Overlay) {
        return Ok(Snapshotter::Overlay);
    }

    let probe = root.join("overlay-probe");
    let is_supported = supports_overlay(&probe);
    _ = fs::remove_dir_all(&probe);
    match is_supported {
        Ok(true) => Ok(Snapshotter::Overlay),
        Ok(false) => Ok(Snapshotter::Native),
        Err(_) if has_snapshots(root, Snapshotter::Native) => Ok(Snapshotter::Native),
        Err(error) => Err(error.context(format!("test overlayfs in {}", probe.display()))),
    }
}

fn has_snapshots(root: &Path, snapshotter: Snapshotter) -> bool {
    let dir = root.join(format!(
        "io.containerd.snapshotter.v1.{}/snapshots",
        snapshotter.name()
    ));
    fs::read_dir(dir).is_ok_and(|mut snapshots| snapshots.next().is_some())
}

fn supports_overlay(probe: &Path) -> anyhow::Result<bool> {
    let merged = probe.join("merged");
    // An interrupted test leaves its mount behind.
    _ = umount2(&merged, MntFlags::MNT_DETACH);

    for name in ["lower", "upper", "work", "merged"] {
        fs::create_dir_all(probe.join(name))?;
    }

    // containerd does not escape the separators in mount options either, so such a path must fail here.
    let options = format!(
        "lowerdir={0}/lower,upperdir={0}/upper,workdir={0}/work",
        probe.display()
    );
    let mounted = mount(
        Some("overlay"),
        &merged,
        Some("overlay"),
        MsFlags::empty(),
        Some(options.as_str()),
    );
    if mounted.is_err() {
        return Ok(false);
    }

    umount2(&merged, MntFlags::MNT_DETACH)?;
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_docker_with_cgroup_v1_changes_the_driver_and_not_under_pods() {
        for (existing, has_docker, expected) in [
            ("cgroup.controllers", true, CgroupDriver::Systemd),
            ("memory", false, CgroupDriver::Systemd),
            ("memory", true, CgroupDriver::Cgroupfs),
            ("memory/kubepods.slice", true, CgroupDriver::Systemd),
            ("memory/kubepods", false, CgroupDriver::Cgroupfs),
        ] {
            let cgroup_root = tempfile::tempdir().unwrap();
            fs::create_dir_all(cgroup_root.path().join(existing)).unwrap();

            let driver = driver_with_systemd(cgroup_root.path(), has_docker);
            assert_eq!(driver, expected, "{existing}");
        }
    }

    #[test]
    fn the_effective_capabilities_decide() {
        let full = "CapPrm:\t0000000000000000\nCapEff:\t000001ffffffffff\n";
        assert!(has_capability(full, CAP_SYS_RESOURCE));

        let reduced = "CapPrm:\t000001ffffffffff\nCapEff:\t000001fffeffffff\n";
        assert!(!has_capability(reduced, CAP_SYS_RESOURCE));
    }
}
