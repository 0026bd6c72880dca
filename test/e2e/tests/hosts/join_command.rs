//! The command that `svcnet token create --role join` shows, pasted on a host with only a shell, coreutils
//! and curl. That host pretends to have another architecture, so it gets a stand-in that installs nothing.

use std::fs;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::Path;

use nix::sys::signal::Signal;
use sha2::{Digest as _, Sha256};
use svcnet_e2e::{CommandOutput, binary, until};
use svcnet_programs::Server;

use crate::hosts::host::Host;
use crate::hosts::{SERVER, connect};

/// The names of an architecture in the kernel and in release files.
struct Arch {
    kernel: &'static str,
    release: &'static str,
}

const OTHER_ARCH: Arch = if cfg!(target_arch = "aarch64") {
    Arch {
        kernel: "x86_64",
        release: "amd64",
    }
} else {
    Arch {
        kernel: "aarch64",
        release: "arm64",
    }
};
const STAND_IN: &str = "#!/bin/sh\necho \"${SVCNET_SERVER:-} ${SVCNET_TOKEN:-} $*\"\n";

fn start_server(host: &mut Host, name: &str) -> CommandOutput {
    let kubeconfig = host.path("kubeconfig.yaml");
    let flags = [
        "--disable-agent",
        "--overlay",
        "direct",
        "--tls-san",
        name,
        "--kubeconfig-out",
        &kubeconfig,
    ];
    host.start_node(
        "server",
        &SERVER[..1],
        &[&flags[..], &["--restart-grace-period", "0s"]].concat(),
    );

    let create = [
        "token",
        "create",
        "--role",
        "join",
        "--node",
        "b",
        "--kubeconfig",
        &kubeconfig,
    ];
    until("the server creates a token", || {
        let created = host.svcnet(&create);
        created.ok.then_some(created)
    })
}

fn install_tools(host: &Host) {
    let bin = host.dir.join("bin");
    for tool in [
        "cat",
        "chmod",
        "curl",
        "id",
        "mktemp",
        "mv",
        "rm",
        "sh",
        "sha256sum",
        "sleep",
        "wc",
    ] {
        let found = host.run("which", &[tool]);
        symlink(found.text(), bin.join(tool)).unwrap();
    }
    fs::write(
        bin.join("uname"),
        format!("#!/bin/sh\necho Linux {}\n", OTHER_ARCH.kernel),
    )
    .unwrap();
    fs::set_permissions(bin.join("uname"), fs::Permissions::from_mode(0o755)).unwrap();
}

/// Runs a line where the first choice of a temporary directory is mounted with noexec.
fn paste(host: &Host, line: &str) -> CommandOutput {
    fs::write(host.path("line"), line).unwrap();
    let script = format!(
        "cd {} && mount -t tmpfs -o noexec tmpfs home && TMPDIR=$PWD/home PATH=$PWD/bin sh line",
        host.dir.display()
    );
    host.run("unshare", &["--mount", "sh", "-c", &script])
}

/// Downloads the server's binary as `svcnet upgrade` does, and returns its hash.
#[tokio::main(flavor = "current_thread")]
async fn download_binary(token: &str, path: &Path) -> String {
    let server = Server::with_token(&format!("https://{}", SERVER[0]), token)
        .await
        .unwrap();
    let offer = server.binary(false).await.unwrap();
    server.download_binary(&offer, path).await.unwrap();
    offer.sha256().to_string()
}

#[test]
fn a_pasted_command_verifies_the_server_and_runs_its_binary() {
    let root = tempfile::tempdir().unwrap();
    let mut first = Host::new("a", root.path());
    let second = Host::new("b", root.path());
    connect(&first, &second);
    install_tools(&second);
    first.binary = first.dir.join("svcnet");
    fs::copy(binary(), &first.binary).unwrap();
    let running_hash = hex::encode(Sha256::digest(fs::read(&first.binary).unwrap()));

    let created = start_server(&mut first, "before.example");
    let token = created.text();
    let line = created.err.lines().last().unwrap();
    assert!(
        token.starts_with("K10") && !token.contains(char::is_whitespace),
        "{created:?}"
    );

    // The line outlasts a restart with a new certificate.
    first.stop("server", Signal::SIGTERM);
    start_server(&mut first, "after.example");
    let folder = first.dir.join("data/releases").join(env!("CARGO_PKG_VERSION"));
    let missing = paste(&second, line);
    assert!(
        !missing.ok && missing.err.contains(&folder.display().to_string()),
        "{missing:?}"
    );

    fs::create_dir_all(&folder).unwrap();
    fs::write(folder.join(format!("svcnet-{}", OTHER_ARCH.release)), STAND_IN).unwrap();
    assert_eq!(
        paste(&second, &format!("{line} --full --iface 'e 0'")).text(),
        format!(
            "https://{}:6443 {token} install agent --overlay direct --node-name b --full --iface e 0",
            SERVER[0]
        )
    );

    let other_key = line.replace("sha256//", "sha256//A");
    let other_token = line.replace(token, &format!("{token}0"));
    for (line, error) in [(other_key, "curl: (90)"), (other_token, "error: 401")] {
        let refused = paste(&second, &line);
        assert!(
            !refused.ok && refused.out.is_empty() && refused.err.contains(error),
            "{refused:?}"
        );
    }

    // The server offers the binary that runs, not the file that has replaced it.
    fs::remove_file(&first.binary).unwrap();
    fs::write(&first.binary, STAND_IN).unwrap();
    let path = second.dir.join("downloaded");
    assert_eq!(
        second.ns.run(|| download_binary(token, &path)).unwrap(),
        running_hash
    );
}
