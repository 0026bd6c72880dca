//! Checks that a verified program runs on this host, and reads its version.

use std::io::ErrorKind;
use std::path::Path;
use std::process::{Output, Stdio};
use std::time::Duration;

use anyhow::{Context as _, anyhow, ensure};
use tokio::process::Command;
use tokio::time::sleep;

const TIMEOUT: Duration = Duration::from_secs(60);
const BUSY_INTERVAL: Duration = Duration::from_millis(10);

/// Returns the version that the program reports, if its output contains one.
/// `name` is its usual file name.
pub(crate) async fn version(path: &Path, name: &str) -> anyhow::Result<Option<String>> {
    let arguments: &[&str] = match name {
        "kubectl" => &["version", "--client"],
        "containerd-shim-runc-v2" => &["-v"],
        _ => &["--version"],
    };
    let mut command = Command::new(path);
    command
        .args(arguments)
        .env_clear()
        .stdin(Stdio::null())
        .kill_on_drop(true);

    let output = tokio::time::timeout(TIMEOUT, run(&mut command))
        .await
        .context("it does not exit")?
        .map_err(|error| match error.kind() {
            ErrorKind::NotFound => anyhow!("it needs a dynamic loader that this host lacks"),
            ErrorKind::PermissionDenied => anyhow!("{error}: is its file system mounted with noexec?"),
            _ => error.into(),
        })?;

    let stderr = String::from_utf8_lossy(&output.stderr);
    let message = stderr.lines().next().unwrap_or_default();
    ensure!(output.status.success(), "{message} ({})", output.status);
    Ok(find_version(&String::from_utf8_lossy(&output.stdout)))
}

/// Waits while the file is open for writing (`ETXTBSY`). If another thread started a process while the file
/// was being written, that process holds the descriptor until its `execve`.
async fn run(command: &mut Command) -> std::io::Result<Output> {
    loop {
        match command.output().await {
            Err(error) if error.kind() == ErrorKind::ExecutableFileBusy => sleep(BUSY_INTERVAL).await,
            result => return result,
        }
    }
}

/// Returns the first word that starts like `1.2` or `v1.2`, without the `v`.
fn find_version(output: &str) -> Option<String> {
    for word in output.split(|c: char| c.is_whitespace() || c == '"') {
        let word = word.strip_prefix('v').unwrap_or(word);
        if let Some((major, rest)) = word.split_once('.')
            && major.parse::<u32>().is_ok()
            && rest.starts_with(|c: char| c.is_ascii_digit())
        {
            return Some(word.to_string());
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_are_found_in_the_output_of_each_program() {
        for (output, version) in [
            ("Kubernetes v1.34.3\n", "1.34.3"),
            (
                "containerd github.com/containerd/containerd/v2 v2.3.4 0123abc\n",
                "2.3.4",
            ),
            (
                "containerd github.com/containerd/containerd 1.6.20~ds1 1.6.20~ds1-1\n",
                "1.6.20~ds1",
            ),
            ("etcd Version: 3.6.8\nGo Version: go1.24.13\n", "3.6.8"),
            ("runc version 1.4.3\nspec: 1.3.0\n", "1.4.3"),
            ("Client Version: v1.36.3\nKustomize Version: v5.8.1\n", "1.36.3"),
            (
                "Client Version: version.Info{Major:\"1\", GitVersion:\"v1.20.2\"}",
                "1.20.2",
            ),
        ] {
            assert_eq!(find_version(output).as_deref(), Some(version));
        }
        assert_eq!(find_version("runc version unknown"), None);
    }

    #[tokio::test]
    async fn a_program_that_is_still_open_for_writing_is_awaited() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("runc");
        std::fs::write(&path, "#!/bin/sh\necho runc version 1.2.3\n").unwrap();
        std::fs::set_permissions(&path, std::os::unix::fs::PermissionsExt::from_mode(0o755)).unwrap();
        let writer = std::fs::File::options().append(true).open(&path).unwrap();

        // `join!` polls in order, so the first attempt finds the file open.
        let (reported, ()) = tokio::join!(version(&path, "runc"), async { drop(writer) });
        assert!(reported.unwrap().unwrap().ends_with("1.2.3"));
    }
}
