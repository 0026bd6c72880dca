//! Writes a backup.

use std::fmt;
use std::fs::{self, File, OpenOptions, TryLockError};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail, ensure};
use bytes::Bytes;

use crate::archive::{Links, Packer, Tag, Writer};
use crate::collect::Host;
use crate::contents::{Class, Contents, Role};
use crate::images::OmittedImages;
use crate::{disks, new_file, snapshot};

/// A backup that has been written. It displays as a summary.
#[derive(Debug)]
pub struct Created {
    file: PathBuf,
    bytes: u64,
    contents: Contents,
    omitted_images: Option<OmittedImages>,
    warnings: Vec<String>,
}

/// Writes the backup of a host to a new file. After a failure, the file does not exist.
pub async fn create(file: &Path, host: &Host, with_volumes: bool) -> anyhow::Result<Created> {
    ensure!(
        file.symlink_metadata().is_err(),
        "{} already exists: choose another name, or remove it",
        file.display()
    );

    disks::require_destination(file, Some(&host.data_dir))?;

    let mut warnings = Vec::new();
    let (contents, snapshot) = gather(host, with_volumes, &mut warnings)
        .await
        .with_context(|| format!("{} was not written", file.display()))?;
    let (bytes, file_warnings) = write(file, &contents, &snapshot)?;
    warnings.extend(file_warnings);
    let omitted_images = OmittedImages::find(&host.data_dir, &mut warnings);

    Ok(Created {
        file: file.to_path_buf(),
        bytes,
        contents,
        omitted_images,
        warnings,
    })
}

/// Returns the table of contents, and the snapshot of a server.
async fn gather(
    host: &Host,
    with_volumes: bool,
    warnings: &mut Vec<String>,
) -> anyhow::Result<(Contents, Bytes)> {
    let contents = host.contents(with_volumes, warnings)?;
    if contents.role == Role::Agent {
        return Ok((contents, Bytes::new()));
    }

    // A running server has its keys in memory, so it works even if their files are lost.
    let snapshot = Bytes::from(snapshot::take(host).await?);
    svcnet_apiserver::check_restorable(&snapshot, &host.data_dir).context("it could not be restored")?;
    Ok((contents, snapshot))
}

/// Returns the size of the file, and warnings.
pub(crate) fn write(file: &Path, contents: &Contents, snapshot: &[u8]) -> anyhow::Result<(u64, Vec<String>)> {
    contents.check().context("this backup could not be restored")?;
    let file = std::path::absolute(file)?;
    let temp_path = svcnet_files::temporary_path(&file);
    let output = create_temp_file(&temp_path).with_context(|| format!("create {}", file.display()))?;

    let written = pack(&output, &temp_path, contents, snapshot).and_then(|packed| {
        new_file::publish(&temp_path, &file)?;
        Ok(packed)
    });
    if written.is_err() {
        _ = fs::remove_file(&temp_path);
    }

    written.with_context(|| {
        format!(
            "{} was not written; correct the cause, or choose another disk",
            file.display()
        )
    })
}

/// Creates the temporary file. Replaces one that a killed process left, but fails if a running process holds
/// its lock.
fn create_temp_file(path: &Path) -> anyhow::Result<File> {
    if path.symlink_metadata().is_ok_and(|found| found.is_file())
        && let Err(TryLockError::WouldBlock) = File::open(path)?.try_lock()
    {
        bail!("another `svcnet backup` is writing it");
    }
    svcnet_files::remove(path)?;

    let file = OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(svcnet_files::PRIVATE)
        .open(path)?;
    // Not all file systems have locks.
    _ = file.try_lock();

    Ok(file)
}

fn pack(
    output: &File,
    path: &Path,
    contents: &Contents,
    snapshot: &[u8],
) -> anyhow::Result<(u64, Vec<String>)> {
    let file = output.try_clone()?;
    let mut writer = Writer::new(file, path.parent().unwrap_or(path))?;
    let payload = serde_json::to_vec(contents)?;
    writer.frame(Tag::Contents, &[&payload])?;

    let metadata = output.metadata()?;
    let mut packer = Packer::new(writer, &metadata);
    for item in &contents.items {
        match item.class {
            Class::Identity | Class::Settings | Class::Referenced => {
                packer.write_tree(&item.path, Links::Follow)?
            }
            Class::Volume => packer.write_tree(&item.path, Links::Keep)?,
            Class::Store | Class::SnapshotForEtcd => packer.write_bytes("snapshot", snapshot)?,
            Class::EtcdState => {
                let state = svcnet_etcd::Directory::new(&contents.data_dir).state_for_backup()?;
                packer.write_bytes("state", &state)?;
            }
        }
    }

    packer.finish()
}

impl Created {
    pub fn warnings(&self) -> &[String] {
        &self.warnings
    }
}

impl fmt::Display for Created {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Contents {
            role, node, items, ..
        } = &self.contents;
        let parts = match role {
            Role::Server => "objects, keys and settings",
            Role::Agent => "credentials and settings",
        };
        writeln!(
            f,
            "saved the {parts} of the {role} {node} to {} ({} bytes)",
            self.file.display(),
            self.bytes
        )?;

        match self.contents.omitted_volumes.len() {
            0 => {
                let volumes = items.iter().filter(|item| item.class == Class::Volume).count();
                writeln!(
                    f,
                    "volumes included: {volumes}; those on other nodes need a backup there"
                )?;
            }
            omitted => writeln!(f, "volumes NOT included: {omitted}; --volumes adds them")?,
        }
        if let Some(images) = &self.omitted_images {
            writeln!(f, "{images}")?;
        }

        writeln!(
            f,
            "the file is not encrypted: keep it private, and on another machine"
        )
    }
}
