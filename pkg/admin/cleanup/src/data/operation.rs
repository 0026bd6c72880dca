//! The steps of a removal of data.

use std::collections::BTreeSet;
use std::fmt;
use std::fs::{self, File, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use svcnet_apiserver::admin_kubeconfig;
use svcnet_files::tree::{Proof, remove_tree};
use svcnet_files::{PRIVATE, if_found};
use svcnet_node::volumes;

use crate::HostRecord;

/// An owned [`Proof`].
#[derive(Debug, Clone)]
pub(super) enum Evidence {
    /// A directory, and a file in it that only svcnet writes.
    File(PathBuf, &'static str),
    /// Fixed paths of a program that svcnet is known to have run.
    Paths(BTreeSet<PathBuf>),
}

#[derive(Debug)]
pub(super) enum Operation {
    /// Copies files of the data directory, by their relative paths.
    SaveKeys {
        data_dir: PathBuf,
        files: Vec<PathBuf>,
        to: PathBuf,
    },
    /// A volume, or an entry of the trash.
    Volume {
        data_dir: PathBuf,
        path: PathBuf,
    },
    /// Corrects the policy on a kept volume's disk, from which `svcnet volume adopt` takes it.
    Retain {
        data_dir: PathBuf,
        path: PathBuf,
    },
    /// The hidden files of a directory of volumes, unless remaining volumes need them.
    VolumeParent {
        data_dir: PathBuf,
        path: PathBuf,
    },
    RestoreMode(PathBuf, u32),
    /// The entries of the cluster with this CA certificate.
    Kubeconfig(PathBuf, Vec<u8>),
    Tree(PathBuf, Evidence),
    /// The logs of pods in a directory.
    Logs(PathBuf, BTreeSet<PathBuf>),
    File(PathBuf),
    /// A directory, unless it has entries, or is a link or a mount point.
    EmptyDirectory(PathBuf),
    /// The host's records of a data directory.
    Forget {
        data_dir: PathBuf,
        index_dir: Option<PathBuf>,
    },
}

impl Operation {
    /// Whether the operation only tidies up after others, and may have nothing to do.
    pub(super) fn is_silent(&self) -> bool {
        matches!(
            self,
            Self::Retain { .. } | Self::VolumeParent { .. } | Self::EmptyDirectory(_) | Self::Forget { .. }
        )
    }

    /// The path that the operation deletes.
    pub(super) fn path(&self) -> Option<&Path> {
        match self {
            Self::Volume { path, .. }
            | Self::Kubeconfig(path, _)
            | Self::Tree(path, _)
            | Self::File(path)
            | Self::EmptyDirectory(path) => Some(path),
            _ => None,
        }
    }

    /// Returns the mount points that it has kept.
    pub(super) fn execute(&self) -> anyhow::Result<Vec<PathBuf>> {
        let mut mounts = Vec::new();
        match self {
            Self::SaveKeys { data_dir, files, to } => save_keys(data_dir, files, to)?,
            Self::Volume { data_dir, path } => {
                mounts = volumes::remove(data_dir, path)?.kept_mounts;
            }
            Self::Retain { data_dir, path } => volumes::record_policy(data_dir, path, false)?,
            Self::VolumeParent { data_dir, path } => volumes::unregister(data_dir, path)?,
            Self::RestoreMode(path, mode) => {
                if_found(fs::set_permissions(path, Permissions::from_mode(*mode)))?;
            }
            // Two paths may refer to one file.
            Self::Kubeconfig(path, _) if !path.try_exists()? => {}
            Self::Kubeconfig(path, ca) => admin_kubeconfig::remove_cluster(path, ca)?,
            Self::Tree(path, evidence) => {
                mounts = remove_tree(path, evidence.proof(), &|| false)?.kept_mounts
            }
            Self::Logs(_, paths) => {
                for path in paths {
                    mounts.extend(remove_tree(path, Proof::Recorded(paths), &|| false)?.kept_mounts);
                }
            }
            Self::File(path) => svcnet_files::remove(path)?,
            Self::EmptyDirectory(path) => _ = fs::remove_dir(path),
            Self::Forget { data_dir, index_dir } => {
                if let Some(index_dir) = index_dir {
                    HostRecord::remove_from(index_dir, data_dir)?;
                }
                svcnet_check::data_dir::forget(data_dir)?;
            }
        }

        self.sync()?;
        Ok(mounts)
    }

    /// Data and its records are on different disks. A power failure must not bring back only one of them.
    fn sync(&self) -> io::Result<()> {
        let changed = match self {
            Self::VolumeParent { path, .. } | Self::RestoreMode(path, _) => Some(path.as_path()),
            _ => self.path().and_then(Path::parent),
        };
        let Some(dir) = changed else {
            return Ok(());
        };

        match File::open(dir).and_then(|dir| dir.sync_all()) {
            // Some file systems cannot sync a directory.
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::InvalidInput) => Ok(()),
            synced => synced,
        }
    }
}

impl Evidence {
    fn proof(&self) -> Proof<'_> {
        match self {
            Self::File(root, file) => Proof::File {
                root,
                file: Path::new(file),
            },
            Self::Paths(paths) => Proof::Recorded(paths),
        }
    }
}

fn save_keys(data_dir: &Path, files: &[PathBuf], to: &Path) -> anyhow::Result<()> {
    svcnet_files::private_directory(to)?;
    for file in files {
        svcnet_files::replace(&to.join(file), &fs::read(data_dir.join(file))?, PRIVATE)?;
    }

    // The new directories must be durable before the originals are deleted.
    for dir in to.ancestors().take(3) {
        File::open(dir)?.sync_all()?;
    }
    Ok(())
}

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::SaveKeys { to, .. } => write!(f, "copy the keys to {}", to.display()),
            Self::Volume { path, .. } => write!(f, "delete the volume {}", path.display()),
            Self::Retain { path, .. } => write!(f, "record the policy Retain of {}", path.display()),
            Self::VolumeParent { path, .. } | Self::Forget { data_dir: path, .. } => {
                write!(f, "delete the records of {}", path.display())
            }
            Self::RestoreMode(path, mode) => write!(f, "restore mode {mode:o} of {}", path.display()),
            Self::Kubeconfig(path, _) => write!(f, "delete this cluster's credentials in {}", path.display()),
            Self::Logs(dir, _) => write!(f, "delete the logs of pods in {}", dir.display()),
            Self::Tree(path, _) | Self::File(path) | Self::EmptyDirectory(path) => {
                write!(f, "delete {}", path.display())
            }
        }
    }
}
