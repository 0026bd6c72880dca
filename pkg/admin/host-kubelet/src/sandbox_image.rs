//! The image of pod sandboxes, which svcnet provides without a download. Its program is `sandbox/pause.c`.

use std::env::consts::ARCH;
use std::io;

use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

/// The image's name. Its entry point is `/pause`; with the arguments `serve PORT`, it responds to HTTP
/// requests with `svcnet`.
///
/// The domain never resolves (RFC 6761), so no registry can supply a substitute. Nodes import the image only
/// if they lack this name: change the tag together with the program's behaviour.
pub const NAME: &str = "svcnet.invalid/pause:1";

const PROGRAM: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/pause"));
/// The user of Kubernetes' own sandbox image.
const USER: &str = "65535:65535";

/// Packs the image under this name, as an OCI archive. The result depends only on the name and the program.
pub(crate) fn archive(name: &str) -> io::Result<Vec<u8>> {
    let layer = pack(&[("pause".to_string(), PROGRAM)], 0o755)?;
    let config = json!({
        "architecture": architecture(),
        "os": "linux",
        "config": {"Entrypoint": ["/pause"], "User": USER},
        "rootfs": {"type": "layers", "diff_ids": [digest(&layer)]},
    });
    let config = config.to_string().into_bytes();

    let manifest_type = "application/vnd.oci.image.manifest.v1+json";
    let manifest = json!({
        "schemaVersion": 2,
        "mediaType": manifest_type,
        "config": descriptor("application/vnd.oci.image.config.v1+json", &config),
        "layers": [descriptor("application/vnd.oci.image.layer.v1.tar", &layer)],
    });
    let manifest = manifest.to_string().into_bytes();

    let image = json!({
        "mediaType": manifest_type,
        "digest": digest(&manifest),
        "size": manifest.len(),
        "annotations": {"io.containerd.image.name": name},
    });
    let index = json!({"schemaVersion": 2, "manifests": [image]}).to_string();

    let mut files: Vec<(String, &[u8])> = vec![
        ("oci-layout".to_string(), br#"{"imageLayoutVersion":"1.0.0"}"#),
        ("index.json".to_string(), index.as_bytes()),
    ];
    for blob in [&manifest, &config, &layer] {
        files.push((format!("blobs/sha256/{}", sha256(blob)), blob));
    }

    pack(&files, 0o644)
}

/// The name that Go, and therefore OCI, has for this architecture.
fn architecture() -> &'static str {
    match ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        "x86" => "386",
        "powerpc64" => "ppc64le",
        "loongarch64" => "loong64",
        other => other,
    }
}

fn descriptor(media_type: &str, blob: &[u8]) -> Value {
    json!({"mediaType": media_type, "digest": digest(blob), "size": blob.len()})
}

fn digest(blob: &[u8]) -> String {
    format!("sha256:{}", sha256(blob))
}

fn sha256(bytes: &[u8]) -> String {
    hex::encode(Sha256::digest(bytes))
}

fn pack(files: &[(String, &[u8])], mode: u32) -> io::Result<Vec<u8>> {
    let mut archive = tar::Builder::new(Vec::new());
    for (path, content) in files {
        let mut header = tar::Header::new_ustar();
        header.set_size(content.len() as u64);
        header.set_mode(mode);
        header.set_uid(0);
        header.set_gid(0);
        archive.append_data(&mut header, path, *content)?;
    }
    archive.into_inner()
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead as _, Read as _, Write as _};
    use std::net::{TcpListener, TcpStream};
    use std::path::Path;
    use std::process::{Child, Command};

    use nix::sys::signal::{Signal, kill};
    use nix::unistd::Pid;
    use svcnet_poll::{until, wait_until};

    use super::*;

    const PATH: &str = concat!(env!("OUT_DIR"), "/pause");

    struct KillOnDrop {
        child: Child,
    }

    impl KillOnDrop {
        fn spawn(command: &mut Command) -> Self {
            Self {
                child: command.spawn().unwrap(),
            }
        }
    }

    impl Drop for KillOnDrop {
        fn drop(&mut self) {
            _ = self.child.kill();
        }
    }

    fn stop(mut process: KillOnDrop, signal: Signal) {
        kill(Pid::from_raw(process.child.id().cast_signed()), signal).unwrap();
        assert!(until("it exits", || process.child.try_wait().unwrap()).success());
    }

    #[test]
    fn the_archive_is_small_and_reproducible() {
        assert!(PROGRAM.len() < 8192, "{}", PROGRAM.len());

        let bytes = archive(NAME).unwrap();
        assert_eq!(bytes, archive(NAME).unwrap());
        for entry in tar::Archive::new(&bytes[..]).entries().unwrap() {
            assert_eq!(entry.unwrap().header().mtime().unwrap(), 0);
        }
    }

    #[test]
    fn the_program_reaps_children_and_exits_on_sigint() {
        // The program inherits the shell's child.
        let script = format!("sleep 60 & echo $!; exec '{PATH}'");
        let mut shell = Command::new("sh");
        shell.args(["-c", &script]).stdout(std::process::Stdio::piped());
        let mut process = KillOnDrop::spawn(&mut shell);

        let mut stdout = io::BufReader::new(process.child.stdout.take().unwrap());
        let mut child = String::new();
        stdout.read_line(&mut child).unwrap();
        let child: i32 = child.trim().parse().unwrap();

        let name = format!("/proc/{}/comm", process.child.id());
        wait_until("it runs", || std::fs::read(&name).unwrap() == b"pause\n");

        kill(Pid::from_raw(child), Signal::SIGKILL).unwrap();
        let entry = format!("/proc/{child}");
        wait_until("the zombie is gone", || !Path::new(&entry).exists());

        stop(process, Signal::SIGINT);
    }

    #[test]
    fn the_program_serves_both_families_beside_silent_clients() {
        let port = TcpListener::bind("[::]:0").unwrap().local_addr().unwrap().port();
        let process = KillOnDrop::spawn(Command::new(PATH).args(["serve", &port.to_string()]));

        let first = until("it listens", || TcpStream::connect(("127.0.0.1", port)).ok());
        let mut idle_clients = vec![first];
        for _ in 0..70 {
            idle_clients.push(TcpStream::connect(("127.0.0.1", port)).unwrap());
        }

        let mut clients = [
            TcpStream::connect(("127.0.0.1", port)).unwrap(),
            TcpStream::connect(("::1", port)).unwrap(),
        ];
        for client in &mut clients {
            client.write_all(b"GET / HTTP/1.1\r\n\r\n").unwrap();
        }

        for mut client in clients.into_iter().chain(idle_clients) {
            let mut response = String::new();
            client.read_to_string(&mut response).unwrap();
            assert!(response.starts_with("HTTP/1.1 200 "), "{response}");
            assert!(response.ends_with("\r\n\r\nsvcnet\n"), "{response}");
        }
        stop(process, Signal::SIGTERM);

        for arguments in [&["serve"][..], &["serve", "65536"], &["server", "80"]] {
            assert_eq!(
                Command::new(PATH).args(arguments).output().unwrap().status.code(),
                Some(2)
            );
        }
    }
}
