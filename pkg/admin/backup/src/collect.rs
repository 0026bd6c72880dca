//! Finds the files of a host that a backup contains.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Component, Path, PathBuf};
use std::{fs, io};

use anyhow::{Context as _, bail, ensure};
use jiff::Timestamp;
use svcnet_files::identity::Marker;
use svcnet_files::if_found;
use svcnet_node::volumes::{self, Inventory};
use svcnet_runtime::node_of;

use crate::contents::{
    Class, Contents, ETCD_STATE, HOST_REGISTRY, IDENTITY, Item, MANIFESTS, NODE_KUBECONFIG, PKI, Role,
    SETTINGS_DIR, SNAPSHOT_FOR_ETCD, STORE,
};
use crate::disks;
use crate::settings_files::{Settings, registry_files};

const REGISTRIES_FILE: &str = "registries.yaml";
/// Not part of [`IDENTITY`], because earlier releases refuse a backup with an unknown entry of that class.
const REVOKED_TOKENS: &str = "token.revoked";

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

    /// Lists what a backup contains. Fails if something is missing that its restore would need.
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
        items.add(&self.data_dir.join(REVOKED_TOKENS), Class::Referenced)?;
        for path in self.referenced_files(role)? {
            let metadata = path.metadata().with_context(|| {
                format!(
                    "the settings name {}, which cannot be saved; put it back, or remove the setting",
                    path.display()
                )
            })?;
            if metadata.is_file() {
                items.add(&absolute(&path)?, Class::Referenced)?;
            } else {
                warnings.push(format!(
                    "the settings name {}, which is not a file",
                    path.display()
                ));
            }
        }

        let mut omitted_volumes = if with_volumes {
            self.complete_volumes()?
        } else {
            self.known_volumes(warnings)
        };
        if with_volumes {
            for path in omitted_volumes.drain(..) {
                items.push(&path, Class::Volume)?;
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
            mount_points: self.mount_points(&items.0).context("list the mounts")?,
            links: self.links(&items.0, &omitted_volumes),
            clusters: Marker::read(&self.data_dir)?
                .map(|marker| marker.clusters)
                .unwrap_or_default(),
            items: items.0,
            omitted_volumes,
        })
    }

    fn identity(&self) -> anyhow::Result<(Role, String)> {
        let kubeconfig = self.data_dir.join(NODE_KUBECONFIG);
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
        // A server that has lost its CA must not pass for an agent.
        for name in [PKI, "store/FORMAT", ETCD_STATE] {
            if self.data_dir.join(name).try_exists()? {
                return Ok((Role::Server, node));
            }
        }
        Ok((Role::Agent, node))
    }

    fn settings_files(&self) -> anyhow::Result<BTreeSet<PathBuf>> {
        let mut paths = BTreeSet::from([self.config_file.clone(), self.data_dir.join(MANIFESTS)]);
        if Path::new(SETTINGS_DIR).try_exists()? {
            for entry in fs::read_dir(SETTINGS_DIR).with_context(|| format!("list {SETTINGS_DIR}"))? {
                let entry = entry?;
                // Temporary files and the leftovers of an interrupted restore are hidden.
                if !entry.file_name().as_encoded_bytes().starts_with(b".") {
                    paths.insert(entry.path());
                }
            }
        }

        paths.remove(Path::new(HOST_REGISTRY));
        Ok(paths)
    }

    /// The files that the configuration file and the registries file refer to.
    fn referenced_files(&self, role: Role) -> anyhow::Result<Vec<PathBuf>> {
        let settings = Settings::read(&self.config_file)?;
        let default = Path::new(SETTINGS_DIR).join(REGISTRIES_FILE);
        let registries = settings.private_registry.path().unwrap_or(default);

        let mut paths = settings.files();
        paths.extend(registry_files(&registries)?);

        // Users are expected to delete an agent's token after it has joined.
        if role == Role::Agent
            && let Some(token) = settings.token_file.path()
            && !token.try_exists()?
        {
            paths.retain(|path| *path != token);
        }
        Ok(paths)
    }

    /// Lists the volumes, and fails if one is missing.
    fn complete_volumes(&self) -> anyhow::Result<Vec<PathBuf>> {
        let inventory = Inventory::read(&self.data_dir).context("list the volumes")?;
        let missing: Vec<_> = inventory.missing.iter().map(ToString::to_string).collect();
        ensure!(missing.is_empty(), "{}", missing.join("; "));
        Ok(inventory.volumes.into_iter().map(|volume| volume.path).collect())
    }

    /// Lists the volumes, including those that are missing now.
    fn known_volumes(&self, warnings: &mut Vec<String>) -> Vec<PathBuf> {
        let record = volumes::Record::read(&self.data_dir).unwrap_or_else(|error| {
            warnings.push(error.to_string());
            volumes::Record::default()
        });

        let mut known = BTreeSet::from_iter(record.directories(&self.data_dir));
        known.extend(
            record
                .volumes
                .iter()
                .map(|path| volumes::location(&self.data_dir, path)),
        );
        known.into_iter().collect()
    }

    fn mount_points(&self, items: &[Item]) -> io::Result<BTreeMap<PathBuf, PathBuf>> {
        let mut directories = BTreeSet::from([self.data_dir.as_path()]);
        directories.extend(
            items
                .iter()
                .filter(|item| item.class == Class::Volume)
                .map(Item::parent),
        );

        let mut points = BTreeMap::new();
        for directory in directories {
            let point = disks::mount_point(directory)?;
            if !disks::is_system_partition(&point) {
                points.insert(directory.to_path_buf(), point);
            }
        }
        Ok(points)
    }

    /// Finds the links that lead to the data directory and the volumes. One that cannot be resolved or stored
    /// is left out, because a restore does not need it.
    pub(crate) fn links(&self, items: &[Item], omitted_volumes: &[PathBuf]) -> BTreeMap<PathBuf, PathBuf> {
        let volumes = items.iter().filter(|item| item.class == Class::Volume);
        let paths: BTreeSet<&Path> = volumes
            .map(Item::parent)
            .chain(omitted_volumes.iter().filter_map(|volume| volume.parent()))
            .chain([self.data_dir.as_path()])
            .flat_map(Path::ancestors)
            .collect();

        let mut links = BTreeMap::new();
        for path in paths {
            if path.is_symlink()
                && let Ok(target) = svcnet_files::resolve(path)
                && target.to_str().is_some()
            {
                links.insert(path.to_path_buf(), target);
            }
        }
        links
    }
}

#[derive(Default)]
struct Items(Vec<Item>);

impl Items {
    /// Adds a file or directory, unless it does not exist or is part of an earlier item.
    fn add(&mut self, path: &Path, class: Class) -> anyhow::Result<()> {
        let found = if_found(path.metadata()).with_context(|| format!("inspect {}", path.display()))?;
        let Some(metadata) = found else {
            ensure!(
                !path.is_symlink(),
                "{} is a link whose target is missing: mount its disk, or remove the link",
                path.display()
            );
            return Ok(());
        };

        // Skip special files: `--config /dev/null` means that there are no settings.
        let is_file_or_directory = metadata.is_file() || metadata.is_dir();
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
        host.complete_volumes().unwrap();

        fs::write(dir.path().join(volumes::RECORD_FILE), "{").unwrap();
        assert!(host.complete_volumes().is_err());

        host.known_volumes(&mut warnings);
        assert_eq!(warnings.len(), 1);
    }
}
