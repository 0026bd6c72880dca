//! Removes what the kubelet that svcnet configured has set up on this host: pods, mounts, control groups,
//! rules and files. The kubelet itself leaves all of that when it stops, because its pods keep running.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{fmt, fs, io};

use anyhow::{Context as _, bail};
use nix::mount::{MntFlags, umount2};
use serde_json::Value;
use svcnet_api::wellknown::CLAIMS_DIR;
use svcnet_cni::cri::{Error, Runtime};
use svcnet_host_kubelet::container_runtime::{self, Pod};
use svcnet_host_kubelet::{Files, ROOT_DIR};

use crate::replaced_programs::{self, Program};

const GROUPS: &str = "/sys/fs/cgroup";
/// The parent cgroup of all pods, with and without systemd.
const PODS_GROUPS: [&str; 2] = ["kubepods.slice", "kubepods"];
const LOGS: [&str; 2] = ["/var/log/pods", "/var/log/containers"];

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Operation {
    /// Pods, which are stopped concurrently.
    Pods(Runtime, Vec<Pod>),
    /// A volume of a pod.
    Mount(PathBuf),
    ControlGroup(PathBuf),
    Chains(replaced_programs::Operation),
    /// A directory with pod data.
    Directory(PathBuf),
    /// The kubelet's configuration, which is needed to find everything else.
    Files(Files),
}

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Pods(_, pods) => {
                let names: Vec<String> = pods.iter().map(ToString::to_string).collect();
                write!(f, "stop pods {}", names.join(", "))
            }
            Self::Mount(path) => write!(f, "unmount {}", path.display()),
            Self::ControlGroup(path) => write!(f, "delete control group {}", path.display()),
            Self::Chains(operation) => operation.fmt(f),
            Self::Directory(path) => write!(f, "delete {} and its contents", path.display()),
            Self::Files(_) => f.write_str("delete the kubelet's configuration"),
        }
    }
}

/// A kubelet that svcnet has configured on this host.
pub(crate) struct Kubelet {
    pub(crate) files: Files,
    configuration: Value,
}

impl Kubelet {
    pub(crate) fn all(data_dirs: &BTreeSet<PathBuf>) -> Vec<Self> {
        let found = data_dirs.iter().filter_map(|dir| {
            let files = Files::below(dir);
            let configuration = files.configuration()?;
            Some(Self { files, configuration })
        });
        found.collect()
    }

    /// Returns the kubelet's pods and their runtime, or `None` if the runtime is not running.
    pub(crate) fn pods(&self) -> anyhow::Result<Option<(Runtime, Vec<Pod>)>> {
        let endpoint = self.configuration["containerRuntimeEndpoint"].as_str();
        let runtime = Runtime::new(endpoint.unwrap_or_default().trim_start_matches("unix://"));
        match block_on(container_runtime::pods(&runtime))? {
            Ok(pods) => Ok(Some((runtime, pods)).filter(|(_, pods)| !pods.is_empty())),
            Err(Error::Connect { .. }) => Ok(None),
            Err(error) => Err(error).context("list the pods of this host"),
        }
    }

    /// The control groups of pods, in each hierarchy.
    fn groups(&self) -> Vec<PathBuf> {
        let root = self.configuration["cgroupRoot"]
            .as_str()
            .unwrap_or_default()
            .trim_matches('/');
        let below = |hierarchy: PathBuf| PODS_GROUPS.map(|name| hierarchy.join(root).join(name));
        let hierarchies = fs::read_dir(GROUPS)
            .into_iter()
            .flatten()
            .flatten()
            .map(|entry| entry.path());
        // Some cgroup v1 hierarchies have two names.
        let hierarchies = hierarchies.filter(|path| path.is_dir() && !path.is_symlink());
        let all = [PathBuf::from(GROUPS)].into_iter().chain(hierarchies);
        all.flat_map(below).filter(|group| group.exists()).collect()
    }

    /// Lists the operations: pods first, and mounts before the directories that contain them.
    fn traces(&self) -> anyhow::Result<Vec<Operation>> {
        let pods = self.pods()?.map(|(runtime, pods)| Operation::Pods(runtime, pods));
        let mounts = mounts(Path::new(ROOT_DIR))?.into_iter().map(Operation::Mount);
        let groups = self.groups().into_iter().map(Operation::ControlGroup);
        Ok(pods.into_iter().chain(mounts).chain(groups).collect())
    }
}

/// Plans the removal of what this host's kubelets left, except for files.
pub(crate) fn plan(data_dirs: &BTreeSet<PathBuf>) -> anyhow::Result<Vec<Operation>> {
    let mut operations = Vec::new();
    for kubelet in Kubelet::all(data_dirs) {
        operations.extend(kubelet.traces()?);
        let chains = replaced_programs::plan(&[Program::Kubelet])?;
        operations.extend(chains.into_iter().map(Operation::Chains));
    }
    Ok(operations)
}

/// The files that `svcnet cleanup --data` removes too: volumes of pods and of claims, logs, and the
/// configuration.
pub(crate) fn data(data_dirs: &BTreeSet<PathBuf>) -> Vec<Operation> {
    let kubelets = Kubelet::all(data_dirs);
    if kubelets.is_empty() {
        return Vec::new();
    }
    let directories = [ROOT_DIR, CLAIMS_DIR].into_iter().chain(LOGS).map(PathBuf::from);
    let directories = directories.filter(|path| path.exists()).map(Operation::Directory);
    let files = kubelets
        .into_iter()
        .map(|kubelet| Operation::Files(kubelet.files));
    directories.chain(files).collect()
}

pub(crate) fn execute(operation: &Operation) -> anyhow::Result<()> {
    match operation {
        Operation::Pods(runtime, pods) => block_on(container_runtime::end(runtime, pods))?,
        Operation::Mount(path) => Ok(umount2(path, MntFlags::UMOUNT_NOFOLLOW)?),
        Operation::ControlGroup(path) => remove_group(path),
        Operation::Chains(operation) => replaced_programs::execute(operation),
        Operation::Directory(path) => remove_directory(path),
        Operation::Files(files) => remove_files(files),
    }
}

fn block_on<T>(work: impl Future<Output = T>) -> anyhow::Result<T> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    Ok(runtime.context("start the runtime")?.block_on(work))
}

/// The mounts below a directory, the innermost first.
fn mounts(dir: &Path) -> io::Result<Vec<PathBuf>> {
    Ok(mounts_below(&fs::read_to_string("/proc/self/mountinfo")?, dir))
}

fn mounts_below(mountinfo: &str, dir: &Path) -> Vec<PathBuf> {
    let points = mountinfo.lines().filter_map(|line| line.split(' ').nth(4));
    let points = points.map(|point| PathBuf::from(unescaped(point)));
    let mut below: Vec<PathBuf> = points
        .filter(|point| point.starts_with(dir) && point != dir)
        .collect();
    // Later mounts may be inside earlier ones, or cover them.
    below.reverse();
    below
}

/// Decodes the octal escapes that the kernel uses for spaces and backslashes (proc_pid_mountinfo(5)).
fn unescaped(text: &str) -> String {
    let codes = [("\\040", " "), ("\\011", "\t"), ("\\012", "\n"), ("\\134", "\\")];
    codes
        .into_iter()
        .fold(text.to_string(), |text, (code, character)| {
            text.replace(code, character)
        })
}

fn remove_group(group: &Path) -> anyhow::Result<()> {
    if group.ends_with(PODS_GROUPS[0]) && Path::new("/run/systemd/system").exists() {
        // systemd would keep its unit for a group that disappears, and create no new group for the next
        // kubelet.
        let stopped = Command::new("systemctl").args(["stop", PODS_GROUPS[0]]).status();
        if !stopped.context("run systemctl")?.success() {
            bail!("`systemctl stop {}` failed", PODS_GROUPS[0]);
        }
    }
    match remove_groups(group) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error.into()),
        _ => Ok(()),
    }
}

/// Removes a cgroup recursively. The kernel removes a cgroup with its files, but only if it has no children.
fn remove_groups(group: &Path) -> io::Result<()> {
    for entry in fs::read_dir(group)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            remove_groups(&entry.path())?;
        }
    }
    fs::remove_dir(group)
}

/// Removes a directory, but never the contents of a mount inside it.
fn remove_directory(path: &Path) -> anyhow::Result<()> {
    if let Some(mount) = mounts(path)?.first() {
        bail!("{} is mounted inside it", mount.display());
    }
    match fs::remove_dir_all(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        // The directory itself may be a mount.
        Err(_) if fs::read_dir(path).is_ok_and(|mut left| left.next().is_none()) => Ok(()),
        other => Ok(other?),
    }
}

/// Removes the configuration. This must be last, because it is needed to find everything else.
fn remove_files(files: &Files) -> anyhow::Result<()> {
    let configuration = files.configuration().unwrap_or_default();
    let kubelet = Kubelet {
        files: files.clone(),
        configuration,
    };
    if let Some(left) = kubelet.traces()?.first() {
        bail!("still to do: {left}");
    }
    Ok(files.remove()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn inner_mounts_are_removed_first() {
        let line = |point: &str| format!("36 35 98:0 / {point} rw,noatime master:1 - tmpfs tmpfs rw\n");
        let points = [
            "/",
            "/var/lib/kubelet",
            "/var/lib/kubelet/pods/a",
            "/var/lib/kubelet/pods/a/b\\040c",
            "/var/lib/kubelets/x",
        ];
        let found = mounts_below(&points.map(line).concat(), Path::new("/var/lib/kubelet"));
        assert_eq!(
            found,
            ["/var/lib/kubelet/pods/a/b c", "/var/lib/kubelet/pods/a"].map(PathBuf::from)
        );
    }

    #[test]
    fn a_host_without_a_kubelet_of_svcnet_keeps_its_pods() {
        let dir = tempfile::tempdir().unwrap();
        let data_dirs = [dir.path().to_path_buf()].into();
        assert_eq!(plan(&data_dirs).unwrap(), []);
        assert_eq!(data(&data_dirs), []);
    }
}
