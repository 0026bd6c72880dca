//! Checks this host's prerequisites for a kubelet, and suggests remedies.

use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

use serde::Deserialize;
use serde_json::Value;
use svcnet_check::services::{Init, Unit, Verb};
use svcnet_check::{Finding, Verdict};
use svcnet_cni::cri::{Error, Runtime};
use svcnet_files::search_path::is_program;
use svcnet_netlink::listening_process::{ListeningProcess, listening_processes};
use svcnet_programs::Component;

use crate::container_runtime::{self, RuntimeInfo, lacks_cri};
use crate::containerd::{SOCKET, foreign};
use crate::findings::{SETTINGS, finding, missing, ok};
use crate::kubelet_check::{self, has_swap};
use crate::search::{find, host_program};
use crate::{PORT, cgroups, confinement, files, host_programs};

/// Written by kubeadm when a host joins a cluster.
const KUBEADM_KUBECONFIG: &str = "/etc/kubernetes/kubelet.conf";
const INSTALL: &str = "svcnet install server --with-kubelet (or agent)";
const RUNTIME: &str = "container runtime";
/// Where Go programs look for CA certificates, on Debian, Fedora, openSUSE and Alpine.
const CA_BUNDLES: [&str; 5] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem",
    "/etc/ssl/ca-bundle.pem",
    "/etc/ssl/cert.pem",
];

/// The inputs for checking a kubelet's prerequisites on this host.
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

/// The field of a KubeletConfiguration that forbids swap.
#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct SwapSettings {
    fail_swap_on: bool,
}

impl Requirements<'_> {
    /// Returns the installation to start, and one finding per requirement. The installation is `None` if a
    /// requirement is missing.
    pub async fn check(&self) -> (Option<KubeletInstallation>, Vec<Finding>) {
        let mut findings = Vec::new();
        let program = match self.kubelet() {
            Ok(program) => Some(program),
            Err(finding) => {
                findings.push(finding);
                None
            }
        };
        let runtime = self.container_runtime(&mut findings).await;
        findings.extend(self.host());

        let is_complete = findings.iter().all(|finding| finding.verdict != Verdict::Missing);
        let found = match (program, runtime) {
            (Some(program), Some((runtime, about))) if is_complete => Some(KubeletInstallation {
                program,
                runtime,
                about,
            }),
            _ => None,
        };
        (found, findings)
    }

    /// Checks everything except the programs that `svcnet install` provides. Also returns the socket that the
    /// kubelet will use.
    pub async fn check_before_install(&self) -> (Option<PathBuf>, Vec<Finding>) {
        let mut findings = Vec::new();
        let mut socket = host_programs::cri_socket(self.runtime);
        match host_programs::missing_components(self.program, self.runtime).await {
            Ok(components) if components.contains(&Component::Containerd) => socket = Some(SOCKET.into()),
            Ok(_) if socket.as_deref() == Some(Path::new(SOCKET)) => {}
            Ok(_) => {
                self.container_runtime(&mut findings).await;
            }
            Err(error) => findings.push(missing("programs", format!("{error:#}"))),
        }

        findings.extend(self.host());
        (socket, findings)
    }

    /// Reports the user's settings that are not fields of a KubeletConfiguration. They are errors, but the
    /// kubelet starts with them, so [`Self::check`] omits them.
    pub fn unknown_fields(&self) -> Vec<Finding> {
        self.settings_findings(kubelet_check::unknown_fields(self.own.1))
    }

    /// Reports what [`Self::check`] omits because a start of the kubelet tests it, or does not depend on it.
    pub async fn further_findings(&self) -> Vec<Finding> {
        let (_, own) = self.own;
        let mut problems = Vec::new();
        if let Ok(kubelet) = self.kubelet() {
            problems.extend(kubelet_check::rejected_gates(&kubelet, own).await);
        }
        for name in ["port", "readOnlyPort"] {
            let address = kubelet_check::listener(own, ["address", name], (Ipv4Addr::UNSPECIFIED, 0).into());
            problems.extend(address.and_then(|address| kubelet_check::port_conflict(name, address)));
        }

        let mut findings = self.unknown_fields();
        findings.extend(self.settings_findings(problems));
        if let Some(address) = kubelet_check::health_address(own)
            && let Some(conflict) = kubelet_check::port_conflict("healthzPort", address)
        {
            findings.push(finding("kubelet health", Verdict::Optional, conflict));
        }
        if let Some(name) = kubelet_check::shutdown_field(own) {
            let detail = format!(
                "{}: {name} makes all pods fail at a shutdown; remedy: remove it, because svcnet terminates \
                 pods gracefully itself",
                self.own.0.display()
            );
            findings.push(finding(SETTINGS, Verdict::Optional, detail));
        }
        if !own["registerWithTaints"][0].is_null() {
            let detail = "registerWithTaints applies to a new Node; for an existing one, use kubectl taint";
            findings.push(finding(SETTINGS, Verdict::Optional, detail.to_string()));
        }
        findings
    }

    /// Reports the user's settings that make the kubelet exit.
    fn invalid_settings(&self) -> Vec<Finding> {
        self.settings_findings(kubelet_check::problems(self.own.1))
    }

    fn settings_findings(&self, problems: Vec<String>) -> Vec<Finding> {
        let path = self.own.0.display();
        problems
            .into_iter()
            .map(|problem| missing(SETTINGS, format!("{path}: {problem}")))
            .collect()
    }

    fn kubelet(&self) -> Result<PathBuf, Finding> {
        match self.program {
            Some(path) if is_program(path) => Ok(path.to_path_buf()),
            Some(path) => Err(missing(
                "kubelet",
                format!("{} (--kubelet-path) is not a program", path.display()),
            )),
            None => find("kubelet").ok_or_else(|| not_installed("kubelet")),
        }
    }

    /// Returns the runtime's socket and description if it responds.
    async fn container_runtime(&self, findings: &mut Vec<Finding>) -> Option<(PathBuf, RuntimeInfo)> {
        let Some(socket) = host_programs::cri_socket(self.runtime) else {
            findings.push(no_runtime());
            return None;
        };
        let about = match container_runtime::about(&Runtime::new(&socket)).await {
            Ok(about) => about,
            Err(error) => {
                findings.push(missing(RUNTIME, describe_runtime_error(&socket, &error)));
                return None;
            }
        };

        findings.push(ok(RUNTIME, &about));
        if !about.is_containerd() {
            let detail = format!(
                "{} downloads its own: svcnet imports images only into containerd",
                about.name
            );
            findings.push(finding("sandbox image", Verdict::Optional, detail));
        } else if self.runtime.is_none() && find("runc").or_else(|| host_program("crun")).is_none() {
            findings.push(not_installed("runc"));
        }

        Some((socket, about))
    }

    /// Checks the requirements that do not depend on the kubelet's and the runtime's programs.
    fn host(&self) -> Vec<Finding> {
        let swaps = fs::read_to_string("/proc/swaps").unwrap_or_default();
        let mut findings = vec![self.swap(&swaps)];
        findings.extend(cgroups::check(Path::new(cgroups::ROOT)));
        findings.push(Self::other_kubelet());
        findings.extend(self.invalid_settings());

        // These are the only programs that the kubelet cannot do without. systemd depends on them too.
        if host_program("mount").is_none() || host_program("umount").is_none() {
            let detail = "the kubelet needs mount and umount for volumes; \
                          remedy: install the package mount, or util-linux";
            findings.push(missing("mount", detail.to_string()));
        }
        findings.extend(confinement::check());
        if !CA_BUNDLES.iter().any(|path| Path::new(path).exists()) {
            let detail = "there are none, so public registries cannot be verified; \
                          remedy: install the package ca-certificates";
            findings.push(finding("CA certificates", Verdict::Optional, detail.to_string()));
        }

        findings
    }

    fn swap(&self, swaps: &str) -> Finding {
        const WHAT: &str = "swap";
        if !has_swap(swaps) {
            return ok(WHAT, "off");
        }

        // A value of the wrong type is reported as a finding of its own.
        let (path, own) = self.own;
        let settings = SwapSettings::deserialize(own).unwrap_or_default();
        if !settings.fail_swap_on {
            return ok(WHAT, "on");
        }

        let detail = format!(
            "it is on, which failSwapOn in {} forbids; remedy: remove that line, or swapoff -a",
            path.display()
        );
        missing(WHAT, detail)
    }

    /// Only one kubelet can run on a host.
    fn other_kubelet() -> Finding {
        const WHAT: &str = "other kubelets";
        let mut others = listening_processes(SocketAddr::from((Ipv4Addr::UNSPECIFIED, PORT)));
        others.retain(|process| process.is_tcp() && !process.pid.is_some_and(files::is_own_kubelet));
        if let Some(other) = others.first() {
            return missing(WHAT, conflict(other));
        }

        if Path::new(KUBEADM_KUBECONFIG).exists() {
            let detail = format!(
                "this host belongs to a kubeadm cluster ({KUBEADM_KUBECONFIG}); remedy: kubeadm reset, \
                 which removes it from that cluster"
            );
            return missing(WHAT, detail);
        }
        ok(WHAT, "none")
    }
}

fn conflict(other: &ListeningProcess) -> String {
    let remedy = match other.name.as_str() {
        "kubelet" if Path::new(KUBEADM_KUBECONFIG).exists() => {
            "kubeadm reset, which removes this host from its cluster"
        }
        "kubelet" => "systemctl disable --now kubelet",
        name if name.starts_with("k3s") => {
            "stop and disable k3s as in docs/k3s.md, because uninstalling it deletes its volumes"
        }
        _ => "stop it",
    };
    format!("{other} uses port {PORT}; remedy: {remedy}")
}

fn describe_runtime_error(socket: &Path, error: &Error) -> String {
    if socket == Path::new(SOCKET) {
        let restart = Init::detect().command_line(Verb::Restart, Unit::Containerd);
        return format!("{error}; remedy: {restart}, and read its log");
    }
    if !lacks_cri(error) {
        let service = if socket.ends_with("crio.sock") {
            "crio"
        } else {
            "containerd"
        };
        return format!(
            "{error}; remedy: {}",
            Init::detect().command_line(Verb::Restart, service)
        );
    }

    let line = foreign::line_that_disables_cri().map_or_else(String::new, |line| format!(", line {line}"));
    format!(
        "containerd runs without its CRI plugin, as Docker's package configures it ({}{line}); \
         remedy: {INSTALL}, which installs a separate one",
        foreign::CONFIG
    )
}

fn no_runtime() -> Finding {
    let service = if foreign::has_service() && foreign::line_that_disables_cri().is_none() {
        "containerd"
    } else if host_program("crio").is_some() {
        "crio"
    } else {
        return not_installed("containerd");
    };

    missing(
        RUNTIME,
        format!("{service} is not running; remedy: systemctl enable --now {service}"),
    )
}

fn not_installed(program: &str) -> Finding {
    missing(program, format!("not installed; remedy: {INSTALL}"))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn requirements(own: &Value) -> Requirements<'_> {
        Requirements {
            program: None,
            runtime: None,
            own: (Path::new("kubelet.yaml"), own),
        }
    }

    #[test]
    fn swap_is_a_problem_only_if_the_user_forbids_it() {
        let off = "Filename\t\t\t\tType\t\tSize\t\tUsed\t\tPriority\n";
        let on = format!("{off}/dev/zram0 partition\t8388604\t\t0\t\t100\n");
        assert_eq!(requirements(&json!({})).swap(&on), ok("swap", "on"));

        let forbidden = json!({"failSwapOn": true});
        assert_eq!(requirements(&forbidden).swap(off), ok("swap", "off"));
        assert_eq!(requirements(&forbidden).swap(&on).verdict, Verdict::Missing);
    }

    #[test]
    fn a_wrong_type_stops_the_kubelet_but_an_unknown_field_does_not() {
        let own = json!({"maxPods": "200", "maxpods": 200});
        let requirements = requirements(&own);
        let wrong_type = "kubelet.yaml: maxPods must be a whole number up to 2147483647, without quotes";
        let wrong_type = missing(SETTINGS, wrong_type.to_string());
        let unknown = "kubelet.yaml: unknown field maxpods: did you mean maxPods?";
        let unknown = missing(SETTINGS, unknown.to_string());

        let findings = requirements.host();
        assert!(findings.contains(&wrong_type), "{findings:?}");
        assert!(!findings.contains(&unknown), "{findings:?}");

        assert_eq!(requirements.invalid_settings(), [wrong_type]);
        assert_eq!(requirements.unknown_fields(), [unknown]);
    }

    #[test]
    fn a_kubelet_of_another_program_is_named_with_its_remedy() {
        let process = ListeningProcess {
            pid: Some(7),
            name: "k3s-server".to_string(),
            address: SocketAddr::from((Ipv4Addr::UNSPECIFIED, PORT)),
            protocol: "tcp",
        };

        let message = conflict(&process);
        assert!(
            message.starts_with(
                "k3s-server (pid 7, 0.0.0.0:10250/tcp) uses port 10250; remedy: stop and disable k3s"
            ),
            "{message}"
        );
    }
}
