//! Searches for programs and their sockets, among those that svcnet has installed and on the host.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use svcnet_cni::cri::SOCKETS;
use svcnet_files::search_path::{is_program, with_fallbacks};
use svcnet_programs::Directory;

/// Additional directories to search. systemd's default PATH lacks the last one, which systems with a
/// read-only /usr use.
const FALLBACK_DIRECTORIES: [&str; 7] = [
    "/usr/local/sbin",
    "/usr/local/bin",
    "/usr/sbin",
    "/usr/bin",
    "/sbin",
    "/bin",
    "/opt/bin",
];

/// A program that svcnet has installed, or else the host's.
pub(crate) fn find(program: &str) -> Option<PathBuf> {
    managed_program(program).or_else(|| host_program(program))
}

/// A program that svcnet has installed.
pub(crate) fn managed_program(program: &str) -> Option<PathBuf> {
    Directory::standard().program(program)
}

/// A program that svcnet has not installed.
pub(crate) fn host_program(program: &str) -> Option<PathBuf> {
    find_in(&search_path(), program, Directory::standard().path())
}

/// A program of the host that a service would find. The PATH of the user's shell may have more.
pub(crate) fn service_program(program: &str) -> Option<PathBuf> {
    let Some(path) = systemd_path() else {
        return host_program(program);
    };
    find_in(
        &with_fallbacks(path.as_ref(), &FALLBACK_DIRECTORIES),
        program,
        Directory::standard().path(),
    )
}

fn systemd_path() -> Option<String> {
    let output = Command::new("systemctl").arg("show-environment").output().ok()?;
    let variables = String::from_utf8(output.stdout).ok()?;
    let path = variables.lines().find_map(|line| line.strip_prefix("PATH="))?;
    Some(path.to_string())
}

/// The directories of the host's programs.
pub(crate) fn search_path() -> Vec<PathBuf> {
    with_fallbacks(
        &std::env::var_os("PATH").unwrap_or_default(),
        &FALLBACK_DIRECTORIES,
    )
}

/// Searches the directories, and skips links into `ignored`.
fn find_in(directories: &[PathBuf], program: &str, ignored: &Path) -> Option<PathBuf> {
    let ignored = fs::canonicalize(ignored).unwrap_or_else(|_| ignored.to_path_buf());
    directories
        .iter()
        .map(|dir| dir.join(program))
        .find(|file| is_program(file) && fs::canonicalize(file).is_ok_and(|real| !real.starts_with(&ignored)))
}

/// The socket of the runtime that the kubelet uses unless a setting names another.
pub(crate) fn default_socket() -> Option<PathBuf> {
    if managed_program("containerd").is_some() {
        return Some(crate::CONTAINERD_SOCKET.into());
    }
    standard_socket()
}

pub(crate) fn standard_socket() -> Option<PathBuf> {
    SOCKETS
        .into_iter()
        .map(PathBuf::from)
        .find(|socket| socket.exists())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_link_to_a_program_of_svcnet_is_not_a_program_of_the_host() {
        let root = tempfile::tempdir().unwrap();
        let own = root.path().join("own");
        let local = root.path().join("local");
        let system = root.path().join("system");

        svcnet_files::replace(&own.join("kubectl"), b"", 0o755).unwrap();
        fs::create_dir(&local).unwrap();
        std::os::unix::fs::symlink(own.join("kubectl"), local.join("kubectl")).unwrap();
        let path = [local, system.clone()];
        assert_eq!(find_in(&path, "kubectl", &own), None);

        svcnet_files::replace(&system.join("kubectl"), b"", 0o755).unwrap();
        assert_eq!(find_in(&path, "kubectl", &own), Some(system.join("kubectl")));
    }
}
