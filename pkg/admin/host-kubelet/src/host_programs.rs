//! Finds the programs and the container runtime of this host. Those that svcnet has installed take
//! precedence over the host's own.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use svcnet_cni::cri::{Error, Runtime, SOCKETS};
use svcnet_programs::{Component, Directory};

use crate::container_runtime::{self, lacks_cri};
use crate::containerd::{SOCKET, foreign};

/// Additional directories to search. systemd's default PATH lacks the last one, which systems with a
/// read-only /usr use.
const MORE_DIRECTORIES: [&str; 7] = [
    "/usr/local/sbin",
    "/usr/local/bin",
    "/usr/sbin",
    "/usr/bin",
    "/sbin",
    "/bin",
    "/opt/bin",
];

/// The state of the container runtime that svcnet did not install.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum HostRuntime {
    /// There is none that a kubelet could use.
    Absent,
    Containerd,
    Other,
}

/// The socket of the runtime that runs this host's pods: `explicit`, else that of svcnet's containerd if that
/// is installed, else the first standard socket that exists.
pub fn cri_socket(explicit: Option<&Path>) -> Option<PathBuf> {
    if let Some(socket) = explicit {
        return Some(socket.to_path_buf());
    }
    if managed("containerd").is_some() {
        return Some(SOCKET.into());
    }
    standard_socket()
}

/// The components that the host lacks, ignoring those that svcnet has installed.
///
/// A containerd without CRI, such as Docker's, counts as lacking. So does one without runc, which would not
/// find svcnet's. A runtime that does not respond is an error, because it may run this host's pods.
pub async fn lacking(
    kubelet_path: Option<&Path>,
    cri_socket: Option<&Path>,
) -> anyhow::Result<Vec<Component>> {
    let mut lacking = Vec::new();
    match kubelet_path {
        Some(path) => ensure!(
            is_program(path),
            "{} (--kubelet-path) is not a program; remedy: correct the setting, or remove it to use svcnet's kubelet",
            path.display()
        ),
        None if of_host("kubelet").is_none() => lacking.push(Component::Kubelet),
        None => {}
    }

    let has_runtime = match cri_socket {
        Some(socket) => socket != Path::new(SOCKET),
        None => host_runtime().await? != HostRuntime::Absent,
    };
    if !has_runtime {
        lacking.push(Component::Containerd);
        if of_host("runc").is_none() {
            lacking.push(Component::Runc);
        }
    }

    if of_host("kubectl").is_none() {
        lacking.push(Component::Kubectl);
    }
    Ok(lacking)
}

/// The CNI configuration and plugin directories of a containerd that svcnet did not install, if the kubelet
/// uses one.
pub async fn cni_directories(cri_socket: Option<&Path>) -> Option<(PathBuf, PathBuf)> {
    let socket = self::cri_socket(cri_socket);
    if socket.as_deref() == Some(Path::new(SOCKET)) {
        return None;
    }
    if cri_socket.is_none() && host_runtime().await.ok()? != HostRuntime::Containerd {
        return None;
    }

    let settings = foreign::settings(socket.as_deref()).await;
    settings.cni_conf_dir.zip(settings.cni_bin_dir)
}

/// Whether the kubelet uses another runtime than containerd. svcnet cannot import images into those.
pub async fn uses_other_runtime(explicit_socket: Option<&Path>) -> bool {
    let Some(socket) = cri_socket(explicit_socket) else {
        return false;
    };
    let about = container_runtime::about(&Runtime::new(&socket)).await;
    about.is_ok_and(|about| !about.is_containerd())
}

async fn host_runtime() -> anyhow::Result<HostRuntime> {
    let mut has_containerd = foreign::has_service() && foreign::line_that_disables_cri().is_none();
    if let Some(socket) = standard_socket() {
        match container_runtime::about(&Runtime::new(&socket)).await {
            Ok(about) if !about.is_containerd() => return Ok(HostRuntime::Other),
            Ok(_) => has_containerd = true,
            Err(error) if lacks_cri(&error) => has_containerd = false,
            // A stopped runtime may leave its socket behind.
            Err(Error::Connect { source, .. }) if source.kind() == std::io::ErrorKind::ConnectionRefused => {}
            Err(error) => {
                let path = socket.display();
                return Err(error)
                    .with_context(|| format!("query the runtime at {path} (restart it, or stop it)"));
            }
        }
    }

    let has_oci_runtime = of_host("runc").is_some() || of_host("crun").is_some();
    if has_containerd && has_oci_runtime {
        Ok(HostRuntime::Containerd)
    } else if of_host("crio").is_some() {
        Ok(HostRuntime::Other)
    } else {
        Ok(HostRuntime::Absent)
    }
}

fn standard_socket() -> Option<PathBuf> {
    let mut sockets = SOCKETS.into_iter().map(PathBuf::from);
    sockets.find(|socket| socket.exists())
}

/// A program that svcnet has installed, or else the host's.
pub(crate) fn find(program: &str) -> Option<PathBuf> {
    managed(program).or_else(|| of_host(program))
}

/// A program that svcnet has installed.
pub(crate) fn managed(program: &str) -> Option<PathBuf> {
    Directory::standard().program(program)
}

/// A program that svcnet has not installed.
pub(crate) fn of_host(program: &str) -> Option<PathBuf> {
    find_in(&search_path(), program, Directory::standard().path())
}

/// The directories of the host's programs.
pub(crate) fn search_path() -> Vec<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let mut directories: Vec<PathBuf> = std::env::split_paths(&path)
        .filter(|dir| dir.is_absolute())
        .collect();
    for dir in MORE_DIRECTORIES.map(PathBuf::from) {
        if !directories.contains(&dir) {
            directories.push(dir);
        }
    }
    directories
}

/// Searches the directories, and skips links into `ignored`.
fn find_in(directories: &[PathBuf], program: &str, ignored: &Path) -> Option<PathBuf> {
    let ignored = fs::canonicalize(ignored).unwrap_or_else(|_| ignored.to_path_buf());
    let mut files = directories.iter().map(|dir| dir.join(program));
    files
        .find(|file| is_program(file) && fs::canonicalize(file).is_ok_and(|real| !real.starts_with(&ignored)))
}

pub(crate) fn is_program(path: &Path) -> bool {
    fs::metadata(path).is_ok_and(|file| file.is_file() && file.permissions().mode() & 0o111 != 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_link_to_a_program_of_svcnet_is_not_a_program_of_the_host() {
        let root = tempfile::tempdir().unwrap();
        let [own, local, system] = ["own", "local", "system"].map(|name| root.path().join(name));
        svcnet_files::replace(&own.join("kubectl"), b"", 0o755).unwrap();
        fs::create_dir(&local).unwrap();
        std::os::unix::fs::symlink(own.join("kubectl"), local.join("kubectl")).unwrap();
        let path = [local, system.clone()];
        assert_eq!(find_in(&path, "kubectl", &own), None);

        svcnet_files::replace(&system.join("kubectl"), b"", 0o755).unwrap();
        assert_eq!(find_in(&path, "kubectl", &own), Some(system.join("kubectl")));
    }
}
