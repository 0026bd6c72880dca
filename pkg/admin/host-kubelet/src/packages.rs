//! The commands that install a kubelet and a container runtime: from Kubernetes' own repositories
//! (kubernetes.io, "Installing kubeadm"), and on distributions with RPM from those of CRI-O
//! (github.com/cri-o/packaging).

use std::env::consts::ARCH;

/// The version that svcnet is tested with.
const VERSION: &str = concat!("v", svcnet_api::kubernetes_version!());

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PackageManager {
    Apt,
    Dnf,
    Other,
}

/// What is missing on a host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct MissingPrograms {
    pub(crate) kubelet: bool,
    /// containerd or CRI-O.
    pub(crate) runtime: bool,
    /// runc, which containerd calls.
    pub(crate) runc: bool,
}

impl MissingPrograms {
    pub(crate) fn is_any(self) -> bool {
        self.kubelet || self.runtime || self.runc
    }

    pub(crate) fn names(self) -> String {
        let names = [
            (self.kubelet, "kubelet"),
            (self.runtime, "containerd"),
            (self.runc, "runc"),
        ];
        let names: Vec<&str> = names
            .into_iter()
            .filter_map(|(missing, name)| missing.then_some(name))
            .collect();
        names.join(", ")
    }
}

/// Returns the commands to run as root, one per line.
pub(crate) fn commands(manager: PackageManager, missing: MissingPrograms) -> Vec<String> {
    match manager {
        PackageManager::Apt => apt(missing),
        PackageManager::Dnf => dnf(missing),
        PackageManager::Other => by_hand(missing),
    }
}

fn apt(missing: MissingPrograms) -> Vec<String> {
    let repository = format!("https://pkgs.k8s.io/core:/stable:/{VERSION}/deb");
    let key = "/etc/apt/keyrings/kubernetes.asc";
    let mut packages = Vec::new();
    packages.extend(missing.runtime.then_some("containerd"));
    packages.extend(missing.runc.then_some("runc"));
    if missing.kubelet {
        packages.extend(["ca-certificates", "curl"]);
    }
    let mut lines = vec![format!(
        "apt-get update && apt-get install -y {}",
        packages.join(" ")
    )];
    if missing.kubelet {
        lines.extend([
            format!("mkdir -p /etc/apt/keyrings && curl -fsSLo {key} {repository}/Release.key"),
            format!("echo 'deb [signed-by={key}] {repository}/ /' >/etc/apt/sources.list.d/kubernetes.list"),
            "apt-get update && apt-get install -y kubelet".to_string(),
            // The package's service waits for kubeadm.
            "systemctl disable --now kubelet".to_string(),
        ]);
    }
    lines
}

fn dnf(missing: MissingPrograms) -> Vec<String> {
    let repository = |file: &str, name: &str, url: &str| {
        format!(
            "printf '%s\\n' '[{file}]' 'name={name}' 'baseurl={url}/' 'gpgcheck=1' 'gpgkey={url}/repodata/repomd.xml.key' \
             >/etc/yum.repos.d/{file}.repo"
        )
    };
    let mut lines = Vec::new();
    let mut packages = Vec::new();
    if missing.kubelet {
        let url = format!("https://pkgs.k8s.io/core:/stable:/{VERSION}/rpm");
        lines.push(repository("kubernetes", "Kubernetes", &url));
        packages.push("kubelet");
    }
    if missing.runtime {
        let url = format!("https://download.opensuse.org/repositories/isv:/cri-o:/stable:/{VERSION}/rpm");
        lines.push(repository("cri-o", "CRI-O", &url));
        packages.extend(["container-selinux", "cri-o"]);
    } else if missing.runc {
        packages.push("runc");
    }
    lines.push(format!("dnf install -y {}", packages.join(" ")));
    if missing.runtime {
        lines.push("systemctl enable --now crio".to_string());
    }
    lines
}

fn by_hand(missing: MissingPrograms) -> Vec<String> {
    let mut lines = Vec::new();
    if missing.runtime || missing.runc {
        let packages = MissingPrograms {
            kubelet: false,
            ..missing
        }
        .names();
        lines.push(format!(
            "# with the package manager of this distribution: {packages}"
        ));
    }
    if missing.kubelet {
        let machine = if ARCH == "aarch64" { "arm64" } else { "amd64" };
        let releases = "https://dl.k8s.io/release";
        let minor = VERSION.trim_start_matches('v');
        lines.extend([
            format!("version=$(curl -fsSL {releases}/stable-{minor}.txt)"),
            format!("curl -fLo /usr/local/bin/kubelet {releases}/$version/bin/linux/{machine}/kubelet"),
            "chmod +x /usr/local/bin/kubelet".to_string(),
        ]);
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    const ALL: MissingPrograms = MissingPrograms {
        kubelet: true,
        runtime: true,
        runc: true,
    };

    #[test]
    fn commands_install_only_what_is_missing() {
        let golden = "\
apt-get update && apt-get install -y containerd runc ca-certificates curl
mkdir -p /etc/apt/keyrings && curl -fsSLo /etc/apt/keyrings/kubernetes.asc https://pkgs.k8s.io/core:/stable:/v1.36/deb/Release.key
echo 'deb [signed-by=/etc/apt/keyrings/kubernetes.asc] https://pkgs.k8s.io/core:/stable:/v1.36/deb/ /' >/etc/apt/sources.list.d/kubernetes.list
apt-get update && apt-get install -y kubelet
systemctl disable --now kubelet";
        assert_eq!(commands(PackageManager::Apt, ALL).join("\n"), golden);
        let runc = MissingPrograms {
            runc: true,
            ..MissingPrograms::default()
        };
        assert_eq!(
            commands(PackageManager::Apt, runc),
            ["apt-get update && apt-get install -y runc"]
        );
        assert_eq!(commands(PackageManager::Dnf, runc), ["dnf install -y runc"]);
        assert_eq!(ALL.names(), "kubelet, containerd, runc");
    }

    #[test]
    fn distributions_with_rpm_get_cri_o() {
        let lines = commands(PackageManager::Dnf, ALL);
        assert!(
            lines[0].contains("'baseurl=https://pkgs.k8s.io/core:/stable:/v1.36/rpm/'"),
            "{lines:?}"
        );
        assert_eq!(
            lines[2..],
            [
                "dnf install -y kubelet container-selinux cri-o",
                "systemctl enable --now crio"
            ]
        );
    }
}
