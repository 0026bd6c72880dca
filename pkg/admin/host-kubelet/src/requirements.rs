//! Checks this host's prerequisites for a kubelet, and suggests remedies.

use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use serde_json::Value;
use svcnet_check::{Finding, Verdict};
use svcnet_cni::cri::{Error, Runtime, SOCKETS};
use svcnet_netlink::listening_process::{ListeningProcess, listening_processes};

use crate::container_runtime::{self, RuntimeInfo, lacks_cri};
use crate::packages::{MissingPrograms, PackageManager, commands};
use crate::{PORT, files};

/// Written by kubeadm when a host joins a cluster.
const KUBEADM_KUBECONFIG: &str = "/etc/kubernetes/kubelet.conf";
const CONTAINERD_CONFIG: &str = "/etc/containerd/config.toml";
/// Additional directories to search. systemd's default PATH lacks the last one, which systems with a
/// read-only /usr use.
const MORE_DIRECTORIES: [&str; 3] = ["/usr/local/bin", "/usr/bin", "/opt/bin"];

/// What a kubelet needs on this host.
#[derive(Debug, Clone)]
pub struct Requirements<'a> {
    /// The kubelet binary, if the user specified it.
    pub program: Option<&'a Path>,
    /// The socket of the container runtime, if the user specified it.
    pub runtime: Option<&'a Path>,
    /// The path and contents of the user's kubelet settings.
    pub own: (&'a Path, &'a Value),
}

/// A host that can run a kubelet.
#[derive(Debug, Clone)]
pub struct KubeletInstallation {
    pub program: PathBuf,
    pub runtime: PathBuf,
    pub about: RuntimeInfo,
}

impl Requirements<'_> {
    /// Returns the installation to start, and one finding per requirement. The installation is `None` if a
    /// requirement is missing.
    pub async fn check(&self) -> (Option<KubeletInstallation>, Vec<Finding>) {
        let program = match self.program {
            Some(named) => Some(named.to_path_buf()).filter(|path| is_program(path)),
            None => find("kubelet"),
        };
        let usual = || {
            SOCKETS
                .into_iter()
                .map(PathBuf::from)
                .find(|socket| socket.exists())
        };
        let socket = self.runtime.map(Path::to_path_buf).or_else(usual);
        let about = match &socket {
            Some(socket) => Some(container_runtime::about(&Runtime::new(socket)).await),
            None => None,
        };
        // CRI-O's packages include an OCI runtime.
        let (has_containerd, has_crio) = (find("containerd").is_some(), find("crio").is_some());
        let has_runtime = about.is_some() || has_containerd || has_crio;
        let missing = MissingPrograms {
            kubelet: program.is_none(),
            runtime: !has_runtime,
            runc: !has_crio && find("runc").or_else(|| find("crun")).is_none(),
        };
        let mut findings = Vec::new();
        if missing.is_any() {
            findings.push(not_installed(missing, self.program));
        }
        if has_runtime {
            findings.push(match &about {
                Some(Ok(about)) => fine("container runtime", about),
                Some(Err(error)) => lacks("container runtime", runtime_fault(error)),
                None => {
                    let service = if has_containerd { "containerd" } else { "crio" };
                    let detail =
                        format!("{service} is not running; remedy: systemctl enable --now {service}");
                    lacks("container runtime", detail)
                }
            });
        }
        findings.extend([self.swap(), memory_groups(), Self::other_kubelet()]);
        let is_complete = findings.iter().all(|finding| finding.verdict != Verdict::Missing);
        let found = match (program, socket, about) {
            (Some(program), Some(runtime), Some(Ok(about))) if is_complete => Some(KubeletInstallation {
                program,
                runtime,
                about,
            }),
            _ => None,
        };
        (found, findings)
    }

    fn swap(&self) -> Finding {
        const WHAT: &str = "swap";
        let swaps = fs::read_to_string("/proc/swaps").unwrap_or_default();
        let (path, own) = self.own;
        if !has_swap(&swaps) {
            return fine(WHAT, "off");
        }
        if own["failSwapOn"] == Value::Bool(false) {
            return fine(WHAT, format!("on, which {} allows", path.display()));
        }
        lacks(
            WHAT,
            format!(
                "it is on, and a kubelet does not start with it; remedy: swapoff -a, and remove it from /etc/fstab. To keep it: \
                 echo 'failSwapOn: false' >>{}",
                path.display()
            ),
        )
    }

    /// Only one kubelet can run on a host.
    fn other_kubelet() -> Finding {
        const WHAT: &str = "other kubelets";
        let mut others = listening_processes(SocketAddr::from((Ipv4Addr::UNSPECIFIED, PORT)));
        others.retain(|process| process.protocol == "tcp" && !process.pid.is_some_and(files::is_own_kubelet));
        if let Some(other) = others.first() {
            return lacks(WHAT, conflict(other));
        }
        if Path::new(KUBEADM_KUBECONFIG).exists() {
            let detail = format!(
                "this host belongs to a kubeadm cluster ({KUBEADM_KUBECONFIG}); remedy: kubeadm reset, \
                 which removes it from that cluster"
            );
            return lacks(WHAT, detail);
        }
        fine(WHAT, "none")
    }
}

fn conflict(other: &ListeningProcess) -> String {
    let remedy = match other.name.as_str() {
        "kubelet" if Path::new(KUBEADM_KUBECONFIG).exists() => {
            "kubeadm reset, which removes this host from its cluster"
        }
        "kubelet" => "systemctl disable --now kubelet",
        name if name.starts_with("k3s") => {
            "k3s-uninstall.sh on a k3s server, k3s-agent-uninstall.sh on an agent"
        }
        _ => "stop it",
    };
    format!("{other} uses port {PORT}; remedy: {remedy}")
}

/// Whether /proc/swaps lists more than its header.
fn has_swap(text: &str) -> bool {
    text.lines().count() > 1
}

/// Checks for the memory cgroup controller, which the Raspberry Pi kernel disables by default.
fn memory_groups() -> Finding {
    const WHAT: &str = "memory control groups";
    let controllers = fs::read_to_string("/sys/fs/cgroup/cgroup.controllers").unwrap_or_default();
    if controllers.split_whitespace().any(|name| name == "memory")
        || Path::new("/sys/fs/cgroup/memory").exists()
    {
        return fine(WHAT, "on");
    }
    let detail = "they are off; remedy: append cgroup_enable=memory to the kernel's command line (on a Raspberry Pi in \
                  /boot/firmware/cmdline.txt), and reboot";
    lacks(WHAT, detail.to_string())
}

fn runtime_fault(error: &Error) -> String {
    if !lacks_cri(error) {
        return format!("{error}; remedy: systemctl restart containerd");
    }
    let config = fs::read_to_string(CONTAINERD_CONFIG).unwrap_or_default();
    let line = disabled_cri(&config).map_or_else(String::new, |line| format!(", line {line}"));
    format!(
        "containerd runs without its CRI plugin, as Docker's package configures it; remedy: remove \"cri\" from disabled_plugins in \
         {CONTAINERD_CONFIG}{line}, then systemctl restart containerd"
    )
}

/// The number of the line that disables containerd's CRI plugin.
fn disabled_cri(config: &str) -> Option<usize> {
    let mut lines = config.lines().map(str::trim_start);
    let index = lines.position(|line| line.starts_with("disabled_plugins") && line.contains("cri"))?;
    Some(index + 1)
}

fn not_installed(missing: MissingPrograms, named: Option<&Path>) -> Finding {
    let manager = if find("apt-get").is_some() {
        PackageManager::Apt
    } else if find("dnf").is_some() {
        PackageManager::Dnf
    } else {
        PackageManager::Other
    };
    let detail = match named {
        Some(path) if missing.kubelet => format!("{} (--kubelet-path) is not a program", path.display()),
        // Put the commands on their own lines, so that they are easy to copy.
        _ => format!(
            "not installed. Run as root:\n\n{}\n",
            commands(manager, missing).join("\n")
        ),
    };
    lacks(&missing.names(), detail)
}

fn fine(what: &str, detail: impl ToString) -> Finding {
    finding(what, Verdict::Fine, detail.to_string())
}

fn lacks(what: &str, detail: String) -> Finding {
    finding(what, Verdict::Missing, detail)
}

fn finding(what: &str, verdict: Verdict, detail: String) -> Finding {
    Finding {
        what: what.to_string(),
        verdict,
        detail,
    }
}

fn find(program: &str) -> Option<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let usual = MORE_DIRECTORIES.map(PathBuf::from);
    let mut files = std::env::split_paths(&path)
        .chain(usual)
        .map(|dir| dir.join(program));
    files.find(|file| is_program(file))
}

fn is_program(path: &Path) -> bool {
    fs::metadata(path).is_ok_and(|file| file.is_file() && file.permissions().mode() & 0o111 != 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn swap_is_on_if_the_kernel_lists_any() {
        let header = "Filename\t\t\t\tType\t\tSize\t\tUsed\t\tPriority\n";
        assert!(!has_swap("") && !has_swap(header));
        assert!(has_swap(&format!(
            "{header}/dev/zram0 partition\t8388604\t\t0\t\t100\n"
        )));
    }

    #[test]
    fn the_line_that_disables_cri_is_named() {
        let config = "# Copyright Docker\n\ndisabled_plugins = [\"cri\"]\n";
        assert_eq!(disabled_cri(config), Some(3));
        assert_eq!(
            disabled_cri("#disabled_plugins = [\"cri\"]\ndisabled_plugins = []\n"),
            None
        );
    }

    #[test]
    fn a_kubelet_of_another_program_is_named_with_its_remedy() {
        let process = |name: &str| ListeningProcess {
            pid: Some(7),
            name: name.to_string(),
            address: SocketAddr::from((Ipv4Addr::UNSPECIFIED, PORT)),
            protocol: "tcp",
        };
        let said = conflict(&process("k3s-server"));
        assert!(
            said.starts_with(
                "k3s-server (pid 7, 0.0.0.0:10250/tcp) uses port 10250; remedy: k3s-uninstall.sh"
            ),
            "{said}"
        );
    }
}
