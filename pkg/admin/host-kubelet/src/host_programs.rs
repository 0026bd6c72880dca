//! Finds the programs and the container runtime of this host. Those that svcnet has installed take
//! precedence over the host's own.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use svcnet_cni::cri::{Error, Runtime};
use svcnet_files::search_path::is_program;
use svcnet_programs::Component;

use crate::container_runtime::{self, lacks_cri};
use crate::containerd::{SOCKET, foreign};
use crate::search::{default_socket, host_program, service_program, standard_socket};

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
    explicit.map(Path::to_path_buf).or_else(default_socket)
}

/// The components that the host lacks, ignoring those that svcnet has installed.
///
/// A containerd without CRI, such as Docker's, counts as missing. So does one without runc, which would not
/// find svcnet's. A runtime that does not respond is an error, because it may run this host's pods.
pub async fn missing_components(
    kubelet_path: Option<&Path>,
    cri_socket: Option<&Path>,
) -> anyhow::Result<Vec<Component>> {
    let mut missing = Vec::new();
    match kubelet_path {
        Some(path) => ensure!(
            is_program(path),
            "{} (--kubelet-path) is not a program; \
             remedy: correct the setting, or remove it to use svcnet's kubelet",
            path.display()
        ),
        None if service_program("kubelet").is_none() => missing.push(Component::Kubelet),
        None => {}
    }

    let has_runtime = match cri_socket {
        Some(socket) => socket != Path::new(SOCKET),
        None => host_runtime().await? != HostRuntime::Absent,
    };
    if !has_runtime {
        missing.push(Component::Containerd);
        if service_program("runc").is_none() {
            missing.push(Component::Runc);
        }
    }

    if host_program("kubectl").is_none() {
        missing.push(Component::Kubectl);
    }
    Ok(missing)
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
    container_runtime::about(&Runtime::new(&socket))
        .await
        .is_ok_and(|info| !info.is_containerd())
}

async fn host_runtime() -> anyhow::Result<HostRuntime> {
    let mut has_containerd = foreign::has_service() && foreign::line_that_disables_cri().is_none();
    if let Some(socket) = standard_socket() {
        match container_runtime::about(&Runtime::new(&socket)).await {
            Ok(info) if !info.is_containerd() => return Ok(HostRuntime::Other),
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

    let has_oci_runtime = host_program("runc").is_some() || host_program("crun").is_some();
    if has_containerd && has_oci_runtime {
        Ok(HostRuntime::Containerd)
    } else if host_program("crio").is_some() {
        Ok(HostRuntime::Other)
    } else {
        Ok(HostRuntime::Absent)
    }
}
