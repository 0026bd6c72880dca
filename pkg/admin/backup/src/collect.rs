//! Finds the files of a host that a backup contains.

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Component, Path, PathBuf};
use std::{fs, io};

use anyhow::{Context as _, bail};
use jiff::Timestamp;
use svcnet_node::volumes;
use svcnet_runtime::node_of;

use crate::contents::{
    Class, Contents, ETCD_STATE, IDENTITY, Item, MANIFESTS, PKI, Role, SETTINGS_DIR, SNAPSHOT_FOR_ETCD, STORE,
};
use crate::settings_files::{Settings, registry_files};

const REGISTRIES_FILE: &str = "registries.yaml";

/// The paths of svcnet on a host.
#[derive(Debug, Clone)]
pub struct Host {
    pub(crate) data_dir: PathBuf,
    pub(crate) config_file: PathBuf,
    /// The administrator's kubeconfig, with which a running server is queried.
    pub(crate) kubeconfig: PathBuf,
    pub(crate) uses_etcd: bool,
}

impl Host {
    pub fn new(data_dir: &Path, config_file: &Path, kubeconfig: &Path, uses_etcd: bool) -> io::Result<Self> {
        Ok(Self {
            data_dir: absolute(data_dir)?,
            config_file: absolute(config_file)?,
            kubeconfig: kubeconfig.to_path_buf(),
            uses_etcd,
        })
    }

    /// Lists what a backup contains, and adds a warning for each thing that should exist but does not.
    pub(crate) fn contents(
        &self,
        with_volumes: bool,
        warnings: &mut Vec<String>,
    ) -> anyhow::Result<Contents> {
        let (role, node) = self.identity()?;
        let mut items = Items::default();
        for name in IDENTITY {
            items.add(&self.data_dir.join(name), Class::Identity)?;
        }

        for path in self.settings_files()? {
            items.add(&path, Class::Settings)?;
        }
        for path in self.referenced_files()? {
            if path.is_file() {
                let path = absolute(&path)?;
                items.add(&path, Class::Referenced)?;
            } else {
                warnings.push(format!(
                    "the settings name {}, which is not a file",
                    path.display()
                ));
            }
        }

        let record = self.volume_record(with_volumes, warnings)?;
        let mut omitted_volumes = record.directories(&self.data_dir);
        if with_volumes {
            warnings.extend(self.missing_volumes(&record, &omitted_volumes));
            for path in omitted_volumes.drain(..) {
                items.add(&path, Class::Volume)?;
            }
        }

        // The store is restored last: a server with keys but without a store refuses to start.
        if role == Role::Server {
            let is_member = svcnet_etcd::Directory::new(&self.data_dir).is_member();
            let (name, class) = if self.uses_etcd || is_member {
                (SNAPSHOT_FOR_ETCD, Class::SnapshotForEtcd)
            } else {
                (STORE, Class::Store)
            };
            items.push(&self.data_dir.join(name), class)?;
            if is_member {
                items.push(&self.data_dir.join(ETCD_STATE), Class::EtcdState)?;
            }
        }

        Ok(Contents {
            created: Timestamp::now(),
            role,
            node,
            data_dir: self.data_dir.clone(),
            config_file: self.config_file.clone(),
            items: items.0,
            omitted_volumes,
        })
    }

    fn identity(&self) -> anyhow::Result<(Role, String)> {
        let kubeconfig = self.data_dir.join("agent/kubeconfig.yaml");
        match fs::File::open(&kubeconfig) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => bail!(
                "no server or joined agent has run in {}: pass the data directory with --data-dir",
                self.data_dir.display()
            ),
            opened => {
                opened.with_context(|| format!("read {}", kubeconfig.display()))?;
            }
        }

        let node = node_of(&kubeconfig)
            .with_context(|| format!("{} has no certificate of a node", kubeconfig.display()))?;
        let role = if self.data_dir.join(PKI).exists() {
            Role::Server
        } else {
            Role::Agent
        };
        Ok((role, node))
    }

    fn settings_files(&self) -> anyhow::Result<BTreeSet<PathBuf>> {
        let mut paths = BTreeSet::from([self.config_file.clone(), self.data_dir.join(MANIFESTS)]);
        if Path::new(SETTINGS_DIR).exists() {
            for entry in fs::read_dir(SETTINGS_DIR).with_context(|| format!("list {SETTINGS_DIR}"))? {
                let entry = entry?;
                // Temporary files and the leftovers of an interrupted restore are hidden.
                if !entry.file_name().as_encoded_bytes().starts_with(b".") {
                    paths.insert(entry.path());
                }
            }
        }
        Ok(paths)
    }

    /// The files that the configuration file and the registries file refer to.
    fn referenced_files(&self) -> anyhow::Result<Vec<PathBuf>> {
        let settings = Settings::read(&self.config_file)?;
        let default = Path::new(SETTINGS_DIR).join(REGISTRIES_FILE);
        let registries = settings.private_registry.path().unwrap_or(default);

        let mut paths = settings.files();
        paths.extend(registry_files(&registries)?);
        Ok(paths)
    }

    fn volume_record(
        &self,
        with_volumes: bool,
        warnings: &mut Vec<String>,
    ) -> anyhow::Result<volumes::Record> {
        match volumes::Record::read(&self.data_dir) {
            Ok(record) => Ok(record),
            Err(error) if with_volumes => Err(error).context("list the volumes"),
            Err(error) => {
                warnings.push(error.to_string());
                Ok(volumes::Record::default())
            }
        }
    }

    /// Describes the volumes that the node has used, but that are not among `found`.
    fn missing_volumes(&self, record: &volumes::Record, found: &[PathBuf]) -> Vec<String> {
        record
            .volumes
            .iter()
            .map(|path| volumes::location(&self.data_dir, path))
            .filter(|path| !found.contains(path))
            .map(|path| {
                format!(
                    "the volume {} is missing or unreadable; is its disk mounted?",
                    path.display()
                )
            })
            .collect()
    }
}

#[derive(Default)]
struct Items(Vec<Item>);

impl Items {
    /// Adds a file or directory, unless it does not exist or is part of an earlier item.
    fn add(&mut self, path: &Path, class: Class) -> anyhow::Result<()> {
        let exists = path
            .try_exists()
            .with_context(|| format!("inspect {}", path.display()))?;
        // Skip special files: `--config /dev/null` means that there are no settings.
        let is_file_or_directory = exists && (path.is_file() || path.is_dir());
        if !is_file_or_directory || self.0.iter().any(|item| path.starts_with(&item.path)) {
            return Ok(());
        }

        self.push(path, class)
    }

    fn push(&mut self, path: &Path, class: Class) -> anyhow::Result<()> {
        let parent = path.parent().unwrap_or(path);
        let metadata = parent
            .metadata()
            .with_context(|| format!("inspect {}", parent.display()))?;

        self.0.push(Item {
            path: path.to_path_buf(),
            class,
            parent_mode: metadata.mode() & 0o755,
        });
        Ok(())
    }
}

/// Makes a path absolute. Symbolic links are kept if possible, because the settings refer to the path as it
/// is written.
fn absolute(path: &Path) -> io::Result<PathBuf> {
    if path
        .components()
        .any(|component| component == Component::ParentDir)
    {
        return path.canonicalize();
    }
    Ok(std::path::absolute(path)?.components().collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_corrupt_record_fails_a_backup_of_volumes() {
        let dir = tempfile::tempdir().unwrap();
        let host = Host::new(dir.path(), dir.path(), dir.path(), false).unwrap();
        let mut warnings = Vec::new();
        host.volume_record(true, &mut warnings).unwrap();

        fs::write(dir.path().join(volumes::RECORD_FILE), "{").unwrap();
        assert!(host.volume_record(true, &mut warnings).is_err());

        host.volume_record(false, &mut warnings).unwrap();
        assert_eq!(warnings.len(), 1);
    }
}
