//! Lets a kubelet run in a system container, such as one of LXC.
//!
//! A kubelet exits if it cannot read the kernel's log, or cannot set some kernel parameters. Both belong to
//! the container's host. The feature gate `KubeletInUserNamespace` ignores these errors, but not in a
//! privileged container. So the kubelet gets substitutes, in a mount namespace that shares all other mounts
//! with the host.

use std::fs::{self, File, OpenOptions};
use std::io::ErrorKind;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use svcnet_check::{Finding, Verdict};

use crate::findings::{finding, missing};

const KERNEL_LOG: &str = "/dev/kmsg";
const NULL: &str = "/dev/null";
/// The kernel parameters that a kubelet sets (`setupKernelTunables` in pkg/kubelet/cm), with their values.
pub const KERNEL_PARAMETERS: [(&str, &str); 6] = [
    ("kernel/keys/root_maxbytes", "25000000"),
    ("kernel/keys/root_maxkeys", "1000000"),
    ("kernel/panic", "10"),
    ("kernel/panic_on_oops", "1"),
    ("vm/overcommit_memory", "1"),
    ("vm/panic_on_oom", "0"),
];

/// Detects a user namespace by its ID map: the initial one maps all IDs to themselves (user_namespaces(7)).
pub(crate) fn is_in_user_namespace() -> bool {
    fs::read_to_string("/proc/self/uid_map")
        .is_ok_and(|map| !map.split_whitespace().eq(["0", "0", "4294967295"]))
}

/// The parameters that a kubelet would change, with its values.
pub(crate) fn differing_parameters() -> impl Iterator<Item = (&'static str, &'static str)> {
    KERNEL_PARAMETERS.into_iter().filter(|(name, value)| {
        fs::read_to_string(path_of(name)).is_ok_and(|current| current.trim() != *value)
    })
}

fn path_of(parameter: &str) -> PathBuf {
    Path::new("/proc/sys").join(parameter)
}

/// The existing files that the kubelet cannot use, each with the content of its substitute.
fn denied_files() -> Vec<(PathBuf, &'static str)> {
    let mut files: Vec<_> = differing_parameters()
        .map(|(name, value)| (path_of(name), value))
        .filter(|(path, _)| OpenOptions::new().write(true).open(path).is_err())
        .collect();
    if File::open(KERNEL_LOG).is_err_and(|error| error.kind() != ErrorKind::NotFound) {
        files.push((KERNEL_LOG.into(), ""));
    }
    files
}

/// Provides the substitutes to the calling thread, which must then execute the kubelet. Does nothing on an
/// ordinary host.
pub fn provide_substitutes(run_dir: &Path) -> anyhow::Result<()> {
    if !Path::new(KERNEL_LOG).exists() {
        // Not /dev/console, where journald would read its own messages in a loop.
        svcnet_files::remove(Path::new(KERNEL_LOG))
            .and_then(|()| symlink(NULL, KERNEL_LOG))
            .with_context(|| format!("create {KERNEL_LOG}"))?;
    }
    let files = denied_files();
    if files.is_empty() {
        return Ok(());
    }

    // The runtime must see the volumes that the kubelet mounts. systemd has done this already.
    set_propagation("/", MsFlags::MS_SHARED)?;
    leave_mount_namespace()?;

    let substitute = run_dir.join("kubelet-substitute");
    for (path, content) in files {
        svcnet_files::replace(&substitute, content.as_bytes(), svcnet_files::READABLE)
            .with_context(|| format!("write {}", substitute.display()))?;
        let mounted = bind(&substitute, &path);
        svcnet_files::remove(&substitute)?;
        mounted?;
    }
    Ok(())
}

/// Reports what needs a substitute, after a test in a mount namespace of its own.
pub(crate) fn check() -> Vec<Finding> {
    let mut findings = Vec::new();
    if !Path::new(KERNEL_LOG).exists() {
        let detail = "it is missing, as in LXC containers, so the Node gets no SystemOOM events";
        findings.push(finding(KERNEL_LOG, Verdict::Optional, detail.to_string()));
    }

    // Other users than root are denied these files on any host.
    let files = denied_files();
    if files.is_empty() || !nix::unistd::geteuid().is_root() {
        return findings;
    }

    const WHAT: &str = "kernel access";
    let names: Vec<String> = files.iter().map(|(path, _)| path.display().to_string()).collect();
    let denied = format!("this container denies the kubelet {}", names.join(", "));
    let test = std::thread::spawn(move || {
        leave_mount_namespace()?;
        files.iter().try_for_each(|(path, _)| bind(Path::new(NULL), path))
    });
    findings.push(match test.join() {
        Ok(Err(error)) if !is_in_user_namespace() => {
            let remedy = "enable nesting and set lxc.apparmor.profile = unconfined";
            missing(
                WHAT,
                format!("{denied}, and substitutes ({error:#}); remedy: {remedy}"),
            )
        }
        _ => finding(
            WHAT,
            Verdict::Optional,
            format!("{denied}, so it runs without them"),
        ),
    });
    findings
}

fn leave_mount_namespace() -> anyhow::Result<()> {
    unshare(CloneFlags::CLONE_NEWNS).context("create a mount namespace")?;
    set_propagation("/proc", MsFlags::MS_SLAVE)?;
    set_propagation("/dev", MsFlags::MS_SLAVE)
}

fn set_propagation(path: &str, mode: MsFlags) -> anyhow::Result<()> {
    mount(
        None::<&str>,
        path,
        None::<&str>,
        mode | MsFlags::MS_REC,
        None::<&str>,
    )
    .with_context(|| format!("set the mount propagation of {path}"))
}

fn bind(source: &Path, target: &Path) -> anyhow::Result<()> {
    mount(Some(source), target, None::<&str>, MsFlags::MS_BIND, None::<&str>)
        .with_context(|| format!("mount {}", target.display()))
}
