//! The images of a containerd. They are listed through CRI, as the kubelet sees them, and changed with `ctr`,
//! because CRI has no calls to import or pin.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Read, Seek as _};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, bail, ensure};
use flate2::read::MultiGzDecoder;
use prost::Message;
use svcnet_cni::cri::{Error, Runtime};
use tokio::process::Command;
use tokio::sync::oneshot;

use super::ImageName;
use crate::containerd::SOCKET;
use crate::containerd::version::Version;
use crate::{container_runtime, sandbox_image, search, subprocess};

/// The kubelet's garbage collection skips images with this label, since containerd 1.6.22 and 1.7.3.
const PINNED_LABEL: &str = "io.cri-containerd.pinned";
/// The label by which the images of one import are found.
const IMPORT_LABEL: &str = "svcnet.io/import";
const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);
/// Enough for tens of gigabytes on an SD card.
const IMPORT_TIMEOUT: Duration = Duration::from_secs(2 * 3600);

const GZIP: &[u8] = b"\x1f\x8b";
const ZSTD: &[u8] = b"\x28\xb5\x2f\xfd";
/// The magic numbers of the formats that containerd does not read.
const UNSUPPORTED: [(&[u8], &str); 4] = [
    (b"BZh", "bzip2"),
    (b"\xfd7zXZ", "xz"),
    (b"\x04\x22\x4d\x18", "lz4"),
    (b"PK\x03\x04", "zip"),
];

#[derive(Clone, PartialEq, Message)]
struct ListImagesResponse {
    #[prost(message, repeated, tag = "1")]
    images: Vec<Image>,
}

#[derive(Clone, PartialEq, Message)]
struct Image {
    #[prost(string, repeated, tag = "2")]
    repo_tags: Vec<String>,
    #[prost(string, repeated, tag = "3")]
    repo_digests: Vec<String>,
    #[prost(bool, tag = "8")]
    pinned: bool,
}

#[derive(Clone, PartialEq, Message)]
struct ImageFsInfoResponse {
    #[prost(message, repeated, tag = "1")]
    image_filesystems: Vec<FilesystemUsage>,
}

#[derive(Clone, PartialEq, Message)]
struct FilesystemUsage {
    #[prost(message, optional, tag = "2")]
    fs_id: Option<FilesystemIdentifier>,
}

#[derive(Clone, PartialEq, Message)]
struct FilesystemIdentifier {
    #[prost(string, tag = "1")]
    mountpoint: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PinState {
    Pinned,
    Unpinned,
}

pub(super) type ImageList = BTreeMap<ImageName, PinState>;

pub(super) async fn list(socket: &Path) -> Result<ImageList, Error> {
    let response: ListImagesResponse = Runtime::new(socket).call("ImageService/ListImages", &()).await?;
    let mut image_list = ImageList::new();
    for image in response.images {
        let pin_state = if image.pinned {
            PinState::Pinned
        } else {
            PinState::Unpinned
        };
        for name in image.repo_tags.iter().chain(&image.repo_digests) {
            if let Ok(name) = name.parse() {
                image_list.insert(name, pin_state);
            }
        }
    }

    Ok(image_list)
}

#[derive(Debug)]
pub(super) struct Store {
    socket: PathBuf,
    ctr: PathBuf,
    version: Version,
    /// The snapshotter that CRI uses. `ctr` defaults to overlayfs, which may not work.
    snapshotter: Option<String>,
    /// The directory into which images are unpacked.
    directory: PathBuf,
}

impl Store {
    pub(super) async fn open(socket: &Path) -> anyhow::Result<Self> {
        let runtime = Runtime::new(socket);
        let info = container_runtime::about(&runtime).await?;
        ensure!(
            info.is_containerd(),
            "svcnet imports images only into containerd, and this host has {info}"
        );

        let ctr = if socket == Path::new(SOCKET) {
            search::find("ctr")
        } else {
            search::host_program("ctr")
        };
        let ctr = ctr.context("ctr, which is part of containerd, is not installed")?;

        let usage: ImageFsInfoResponse = runtime.call("ImageService/ImageFsInfo", &()).await?;
        let directory = usage
            .image_filesystems
            .into_iter()
            .find_map(|usage| usage.fs_id)
            .unwrap_or_default();
        let snapshotter = directory.mountpoint.rsplit_once("/io.containerd.snapshotter.v1.");

        Ok(Self {
            socket: socket.to_path_buf(),
            version: Version::of(&ctr).await?,
            ctr,
            snapshotter: snapshotter.map(|(_, name)| name.to_string()),
            directory: PathBuf::from(&directory.mountpoint),
        })
    }

    /// Imports the sandbox image under this name.
    pub(super) async fn import_sandbox(&self, name: &ImageName) -> anyhow::Result<()> {
        let archive = sandbox_image::archive(name.as_str())?;
        self.import_stream(io::Cursor::new(archive), COMMAND_TIMEOUT)
            .await?;
        Ok(())
    }

    /// Imports an OCI or Docker archive, and returns the names of its images.
    pub(super) async fn import(&self, path: &Path) -> anyhow::Result<BTreeSet<ImageName>> {
        let mut file = File::open(path)?;
        let mut magic = Vec::new();
        file.by_ref().take(8).read_to_end(&mut magic)?;
        file.rewind()?;
        if let Some((_, format)) = UNSUPPORTED.iter().find(|(start, _)| magic.starts_with(start)) {
            bail!("containerd does not read {format}: decompress the file, or use gzip");
        }

        let imported = if magic.starts_with(ZSTD) {
            self.import_zstd(file).await?
        } else if magic.starts_with(GZIP) {
            self.import_stream(MultiGzDecoder::new(file), IMPORT_TIMEOUT)
                .await?
        } else {
            self.import_tar(file.into(), IMPORT_TIMEOUT).await?
        };
        ensure!(
            !imported.is_empty(),
            "it contains no named image for this architecture: save the image by its name, not its ID"
        );

        let mut names = BTreeSet::new();
        for stored in imported {
            let name: ImageName = stored.parse().map_err(anyhow::Error::msg)?;
            // Some tools write short names, under which the kubelet would not find the image.
            if name.as_str() != stored {
                let mut tag = self.local_command("tag");
                subprocess::output(tag.args(["--force", &stored, name.as_str()]), COMMAND_TIMEOUT).await?;
            }
            names.insert(name);
        }

        Ok(names)
    }

    pub(super) async fn set_pin_state(&self, name: &ImageName, pin_state: PinState) -> anyhow::Result<()> {
        // An empty value removes the label.
        let value = match pin_state {
            PinState::Pinned => "pinned",
            PinState::Unpinned => "",
        };

        let mut label = self.command("label");
        label.arg(name.as_str()).arg(format!("{PINNED_LABEL}={value}"));
        subprocess::output(&mut label, COMMAND_TIMEOUT).await?;
        Ok(())
    }

    async fn import_stream(
        &self,
        mut tar: impl Read + Send + 'static,
        timeout: Duration,
    ) -> anyhow::Result<Vec<String>> {
        let (reader, mut writer) = io::pipe()?;
        let (sender, copied) = oneshot::channel();
        // The thread exits with ctr, which closes the pipe.
        std::thread::Builder::new().spawn(move || sender.send(io::copy(&mut tar, &mut writer)))?;

        let imported = self.import_tar(reader.into(), timeout).await;
        match copied.await? {
            // ctr does not read the padding after the last entry.
            Err(error) if error.kind() != io::ErrorKind::BrokenPipe => Err(error).context("decompress it"),
            _ => imported,
        }
    }

    async fn import_tar(&self, tar: Stdio, timeout: Duration) -> anyhow::Result<Vec<String>> {
        let mut import = self.local_command("import");
        if let Some(snapshotter) = &self.snapshotter {
            import.args(["--snapshotter", snapshotter]);
        }
        let output = subprocess::output(import.arg("-").stdin(tar), timeout).await?;
        self.sync().await?;

        // ctr 1.6 cannot label what it imports. Its only report is `unpacking NAME (DIGEST)...done`.
        let names = output
            .lines()
            .filter_map(|line| line.strip_prefix("unpacking ")?.split(' ').next())
            .map(str::to_string)
            .collect();
        Ok(names)
    }

    /// Syncs the unpacked layers, which containerd does not do by default. Otherwise a power failure would
    /// leave empty files.
    async fn sync(&self) -> anyhow::Result<()> {
        // The directory is not visible if containerd runs in another mount namespace.
        let Ok(directory) = File::open(&self.directory) else {
            return Ok(());
        };

        // Prefer a child process: syncfs cannot be interrupted, and shutdown waits for threads, but not for
        // children.
        let mut sync = Command::new("sync");
        sync.arg("-f").arg(&self.directory).stdin(Stdio::null());
        match subprocess::output(&mut sync, IMPORT_TIMEOUT).await {
            Ok(_) => return Ok(()),
            Err(error) => tracing::debug!(%error, "cannot run sync, syncing in this process"),
        }

        tokio::task::spawn_blocking(move || nix::unistd::syncfs(directory))
            .await?
            .with_context(|| format!("sync {}", self.directory.display()))
    }

    /// Imports through containerd's transfer service, which decompresses zstd. The layers are unpacked when
    /// the first container starts.
    async fn import_zstd(&self, file: File) -> anyhow::Result<Vec<String>> {
        ensure!(
            self.version >= Version::new(2, 0),
            "zstd needs containerd 2: decompress the file, or use gzip"
        );

        let id = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_nanos();
        let mut import = self.command("import");
        import.args(["--no-unpack", "--label", &format!("{IMPORT_LABEL}={id}"), "-"]);
        subprocess::output(import.stdin(file), IMPORT_TIMEOUT).await?;

        let mut list = self.command("list");
        list.args(["--quiet", &format!("labels.\"{IMPORT_LABEL}\"=={id}")]);
        let names = subprocess::output(&mut list, COMMAND_TIMEOUT).await?;
        Ok(names.lines().map(str::to_string).collect())
    }

    /// A subcommand that does the work itself, as in containerd 1, instead of using the transfer service.
    fn local_command(&self, subcommand: &str) -> Command {
        let mut command = self.command(subcommand);
        if self.version >= Version::new(2, 0) {
            command.arg("--local");
        }
        command
    }

    fn command(&self, subcommand: &str) -> Command {
        let mut command = Command::new(&self.ctr);
        command.arg("--address").arg(&self.socket);
        command
            .args(["--namespace", "k8s.io", "images", subcommand])
            .stdin(Stdio::null());
        command
    }
}
