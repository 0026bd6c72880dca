//! Runs commands in a member, with its network namespace, host name and resolver.

use std::convert::Infallible;
use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::thread;

use anyhow::{Context as _, anyhow};
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use svcnet_files::READABLE;
use svcnet_netlink::netns::{self, NetNs};

use crate::cluster_pods::{self, ClusterPod};
pub use crate::compat::exec::*;
use crate::names::{LAB_VARIABLE, LabName, Member};
use crate::process::disable_proxy;
use crate::state::{LabDir, StateError};

const RESOLV_CONF: &str = "/etc/resolv.conf";

/// The environment of a member's processes. Its own mount namespace gives them the member's
/// `/etc/resolv.conf`, as `ip netns exec` does, and its own UTS namespace the member's host name.
#[derive(Debug)]
pub struct Sandbox {
    netns: NetNs,
    name: String,
    hostname: String,
    resolv_conf: PathBuf,
}

impl Sandbox {
    pub fn open(netns: &str, hostname: &str) -> Result<Self, netns::Error> {
        Ok(Self {
            netns: NetNs::open(netns)?,
            name: netns.to_string(),
            hostname: hostname.to_string(),
            resolv_conf: resolv_conf_of(netns),
        })
    }

    pub fn spawn(&self, command: &mut Command) -> anyhow::Result<Child> {
        let program = command.get_program().to_os_string();
        // A child inherits the namespaces of the thread that starts it. This thread exits afterwards.
        let spawned = thread::scope(|scope| {
            let spawner = scope.spawn(|| {
                self.enter_this_thread()?;
                command.spawn().with_context(|| format!("run {program:?}"))
            });
            spawner.join()
        });
        spawned.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }

    /// Replaces this process by the command. Returns only on failure.
    pub fn exec(&self, command: &mut Command) -> anyhow::Result<Infallible> {
        let program = command.get_program().to_os_string();
        self.enter_this_thread()?;
        Err(command.exec()).with_context(|| format!("run {program:?}"))
    }

    fn enter_this_thread(&self) -> anyhow::Result<()> {
        let name = &self.name;
        self.netns.enter_this_thread()?;
        unshare(CloneFlags::CLONE_NEWNS | CloneFlags::CLONE_NEWUTS)
            .with_context(|| format!("create namespaces for {name}"))?;
        nix::unistd::sethostname(&self.hostname).with_context(|| format!("set the host name for {name}"))?;

        if self.resolv_conf.exists() && Path::new(RESOLV_CONF).exists() {
            // With MS_SLAVE, new mounts stay private, while unmounts on the host still propagate here.
            let slave = MsFlags::MS_REC | MsFlags::MS_SLAVE;
            mount(None::<&str>, "/", None::<&str>, slave, None::<&str>)
                .with_context(|| format!("detach the mounts for {name}"))?;
            let from = Some(&self.resolv_conf);
            mount(from, RESOLV_CONF, None::<&str>, MsFlags::MS_BIND, None::<&str>)
                .with_context(|| format!("bind resolv.conf for {name}"))?;
        }

        Ok(())
    }
}

/// The path of a namespace's resolv.conf, which `ip netns exec` also uses.
pub fn resolv_conf_of(netns: &str) -> PathBuf {
    Path::new("/etc/netns").join(netns).join("resolv.conf")
}

/// Enters the network of a pod that an agent runs, but keeps the host's programs. `kubectl exec` uses those
/// of the container.
fn cluster_pod(dir: &LabDir, pod: &ClusterPod) -> anyhow::Result<Sandbox> {
    let mut sandbox = Sandbox::open(&pod.netns, &pod.of.pod)?;

    // Skip the container's supervisor, which is in the host's mount namespace.
    let host = mount_namespace("self");
    let container_pid = pod
        .processes()
        .into_iter()
        .map(|process| process.pid.to_string())
        .find(|pid| mount_namespace(pid) != host);
    if let Some(pid) = container_pid
        && let Ok(text) = std::fs::read(format!("/proc/{pid}/root{RESOLV_CONF}"))
    {
        // Copy the file, because files of other mount namespaces cannot be bind-mounted.
        let path = dir.resolv_conf(&pod.netns);
        svcnet_files::replace(&path, &text, READABLE).with_context(|| format!("write {}", path.display()))?;
        sandbox.resolv_conf = path;
    }

    Ok(sandbox)
}

fn mount_namespace(pid: &str) -> Option<PathBuf> {
    std::fs::read_link(format!("/proc/{pid}/ns/mnt")).ok()
}

/// The error for a member without a network namespace.
fn missing_member_error(dir: &LabDir, member: &Member) -> anyhow::Error {
    let lab = dir.name();
    let exists = match member {
        Member::Node(node) => dir.expect_node(*node),
        _ => dir.record().map(drop),
    };
    if let Err(error) = exists {
        return error.into();
    }

    if let Member::Pod(pod) = member
        && let Ok(Some(record)) = dir.pod(pod).record()
    {
        let option = lab.option();
        let node = record.node;
        return if record.resume {
            anyhow!(
                "pod {pod} is stopped because its node {node} is stopped: `svcnet lab node start{option} \
                 {node}` starts both"
            )
        } else {
            anyhow!("pod {pod} has exited: `svcnet lab logs{option} {pod}` shows its log")
        };
    }

    anyhow!("lab {lab} has no {member}; `svcnet lab list` shows its members")
}

/// Replaces this process by a command in a member of a lab. Returns only on failure. KUBECONFIG and
/// SVCNET_LAB are set, and the lab's own `svcnet` comes first on the PATH, because the host's may be another
/// version.
pub fn exec(lab: &LabName, member: &Member, command: &[OsString]) -> anyhow::Result<Infallible> {
    let dir = LabDir::of(lab);
    if !dir.exists() {
        return Err(StateError::NoLab(lab.clone()).into());
    }

    let sandbox = match Sandbox::open(&lab.netns(member), &member.to_string()) {
        Err(error) if error.is_gone() => match cluster_pods::find(lab, &member.to_string()) {
            Some(pod) => cluster_pod(&dir, &pod)?,
            None => return Err(missing_member_error(&dir, member)),
        },
        opened => opened?,
    };

    // Without a command, open the user's shell.
    let shell = std::env::var_os("SHELL").unwrap_or_else(|| "/bin/sh".into());
    let (program, args) = command.split_first().unwrap_or((&shell, &[]));
    let mut command = Command::new(program);
    command.args(args).env("KUBECONFIG", dir.kubeconfig());
    command.env(LAB_VARIABLE, lab.to_string());
    disable_proxy(&mut command);
    // The settings of an installation on this host do not describe the lab.
    if std::env::var_os("SVCNET_CONFIG").is_none() {
        command.env("SVCNET_CONFIG", "/dev/null");
    }

    let path = std::env::var_os("PATH").unwrap_or_default();
    let directories = std::iter::once(dir.programs()).chain(std::env::split_paths(&path));
    if let Ok(path) = std::env::join_paths(directories) {
        command.env("PATH", path);
    }

    sandbox.exec(&mut command)
}
