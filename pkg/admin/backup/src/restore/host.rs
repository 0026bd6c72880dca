//! Compares a backup with what has survived on the host.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::{env, fs};

use anyhow::{Context as _, bail, ensure};
use kube::config::Kubeconfig;
use svcnet_files::identity::{Marker, Registry};
use svcnet_programs::quote;
use svcnet_runtime::node_of;

use super::{Plan, RestoreOptions, Scope, is_missing_or_empty};
use crate::contents::{Class, ETCD_STATE, HOST_REGISTRY, IDENTITY, NODE_KUBECONFIG, STORE, is_safe_path};
use crate::disks;

impl Plan {
    /// Refuses a data directory with a cluster, unless it is this node's and has outlived the system disk.
    /// `kubeconfig` is that of the backup.
    pub(super) fn choose_scope(
        &self,
        kubeconfig: &[u8],
        host_data_dir: Option<&Path>,
    ) -> anyhow::Result<Scope> {
        let Some(found) = cluster_data(&self.data_dir())? else {
            if let Some(dir) = host_data_dir {
                self.require_no_cluster(dir)?;
            }
            return Ok(Scope::All);
        };

        let is_own = self.has_own_data(kubeconfig)?;
        if is_own && self.has_lost_settings()? {
            return Ok(Scope::SettingsAndVolumes);
        }

        let remedy = if self.has_marker() {
            "This backup was restored there, and svcnet has run since. To continue with that data, start or \
             install svcnet without restoring; to discard it, run `svcnet stop` and move the directory's \
             content away"
        } else {
            "To replace that cluster, run `svcnet stop` and move the directory's content away"
        };
        let alternative = if is_own {
            ". `svcnet restore FILE --keep-data` restores only the settings and lost volumes, and \
             --only-volumes only the latter"
        } else {
            ""
        };
        bail!(
            "nothing was restored, because {} has the data of a cluster ({found}). {remedy}{alternative}",
            self.data_dir().display()
        )
    }

    /// The restored settings would take the host out of the cluster that it has in another data directory.
    fn require_no_cluster(&self, data_dir: &Path) -> anyhow::Result<()> {
        let Some(found) = cluster_data(data_dir)? else {
            return Ok(());
        };
        let alternative = if self.has_item(Class::Volume) {
            ". `svcnet restore FILE --only-volumes` restores only lost volumes"
        } else {
            ""
        };
        bail!(
            "nothing was restored, because this host's data directory {} has the data of a cluster ({found}). \
             To replace that cluster, run `svcnet stop` and move the directory's content away{alternative}",
            data_dir.display()
        )
    }

    pub(super) fn require_own_data(&self, kubeconfig: &[u8]) -> anyhow::Result<()> {
        ensure!(
            self.has_own_data(kubeconfig)?,
            "nothing was restored, because {} does not have the data of this backup's node and cluster: mount \
             its disk, or omit --keep-data{}",
            self.data_dir().display(),
            self.link_remedy(&self.contents.data_dir)
        );
        Ok(())
    }

    /// The data directory that gets the volumes. It may have been moved since the backup.
    pub(super) fn find_data_dir(&self, host_data_dir: Option<&Path>) -> anyhow::Result<PathBuf> {
        ensure!(
            self.has_item(Class::Volume),
            "{} has no volumes: use a file of `svcnet backup --volumes`",
            self.file.display()
        );
        if !self.is_this_host() || self.data_dir().join(NODE_KUBECONFIG).try_exists()? {
            return Ok(self.contents.data_dir.clone());
        }

        let mut recorded = Registry::new(HOST_REGISTRY).entries()?.into_keys();
        // A replacement may have neither the name nor the data directory of the lost node.
        let configured = host_data_dir.filter(|dir| dir.join(NODE_KUBECONFIG).exists());
        let found = recorded.find(|dir| self.is_of_node(dir));
        found.or(configured.map(Path::to_path_buf)).with_context(|| {
            format!(
                "nothing was restored, because {} has no node: mount its disk, or omit --only-volumes{}",
                self.data_dir().display(),
                self.link_remedy(&self.contents.data_dir)
            )
        })
    }

    /// Fails if an item would be written or registered below the mount point of a missing disk. That disk may
    /// have newer data, and would later hide the item.
    pub(super) fn require_disks(&self, options: &RestoreOptions) -> anyhow::Result<()> {
        let data_dir = self.data_dir();
        let mut paths = BTreeSet::new();
        for step in self
            .steps
            .iter()
            .filter(|step| step.needs_write() || step.needs_registration())
        {
            // A marked directory is in use at this place, whatever disk it was on before.
            let is_marked = step.target.starts_with(&data_dir)
                && step.item.class != Class::Volume
                && Marker::read(&data_dir)?.is_some();
            if !is_marked && Marker::read(step.item.parent())?.is_none() {
                paths.extend([step.item.parent(), step.target.as_path()]);
            }
        }

        // A directory sorts before its content, which needs a mention only if it has another disk.
        let mut misplaced: Vec<(&Path, PathBuf)> = Vec::new();
        for path in paths {
            if let Some(point) = self.missing_mount_point(path)?
                && !misplaced
                    .iter()
                    .any(|(dir, disk)| path.starts_with(dir) && *disk == point)
            {
                misplaced.push((path, point));
            }
        }
        ensure!(
            misplaced.is_empty(),
            self.explain_missing_disks(&misplaced, options)
        );
        Ok(())
    }

    /// Describes all paths that are not on their disks, each given with the mount point of that disk.
    fn explain_missing_disks(&self, misplaced: &[(&Path, PathBuf)], options: &RestoreOptions) -> String {
        let mut causes = Vec::new();
        let mut links = Vec::new();
        for (path, point) in misplaced {
            causes.push(format!(
                "{} belongs on the disk at {}, but is not on it",
                path.display(),
                point.display()
            ));

            let mut remedy = self.link_remedy(path);
            // The backup of an earlier release records no links.
            if remedy.is_empty() && !path.starts_with(point) {
                remedy = format!(". Create the link from {} to the disk again", path.display());
            }
            if !links.contains(&remedy) {
                links.push(remedy);
            }
        }

        // Without these flags, the suggested command would restore more than the user has asked for.
        let scope = match options.scope {
            Scope::All => "",
            Scope::SettingsAndVolumes => " --keep-data",
            Scope::Volumes => " --only-volumes",
        };
        let volumes = if options.skips_volumes {
            " --skip-volumes"
        } else {
            ""
        };
        let dry_run = if options.is_dry_run { " --dry-run" } else { "" };

        // On a new host, svcnet is not on the PATH yet.
        let program = env::args_os().next().unwrap_or_else(|| "svcnet".into());
        format!(
            "nothing was restored, because {}. Check that each disk or its replacement is mounted{}. To do \
             without them, run `{} restore {}{scope}{volumes}{dry_run} --allow-missing-disks`",
            causes.join(", and "),
            links.concat(),
            quote(&program.to_string_lossy()),
            quote(&self.file.to_string_lossy())
        )
    }

    /// Sentences to append to a message: the targets of the links that lead to a path, and how to create those
    /// that this host lacks. It is empty if no link is known.
    pub(super) fn link_remedy(&self, path: &Path) -> String {
        if !self.is_this_host() {
            return String::new();
        }

        let mut sentences = Vec::new();
        for link in path.ancestors().filter(|link| is_safe_path(link)) {
            let name = link.display();
            if let Ok(target) = fs::read_link(link) {
                sentences.push(format!(". {name} links to {}", target.display()));
            } else if let Some(target) = self.contents.links.get(link)
                && is_safe_path(target)
            {
                let first = if link.exists() {
                    "move away what is there now, and "
                } else {
                    ""
                };
                sentences.push(format!(
                    ". {name} was a link: {first}create it again with `ln -s {} {}`",
                    quote(&target.to_string_lossy()),
                    quote(&link.to_string_lossy())
                ));
            }
        }

        // The outermost link must be created first.
        sentences.reverse();
        sentences.concat()
    }

    fn missing_mount_point(&self, path: &Path) -> anyhow::Result<Option<PathBuf>> {
        if let Some(disk) = disks::unmounted(path, Some(&self.data_dir()))? {
            return Ok(Some(disk.mount_point));
        }

        // A reinstalled host has neither records nor its old /etc/fstab.
        let Some(former) = self.contents.mount_points.get(path) else {
            return Ok(None);
        };
        let current = disks::mount_point(path)?;
        let is_missing =
            current != *former && (former.starts_with(&current) || disks::is_system_partition(&current));
        Ok(is_missing.then(|| former.clone()))
    }

    fn has_own_data(&self, kubeconfig: &[u8]) -> anyhow::Result<bool> {
        let data_dir = self.data_dir();
        let had_objects = self.has_item(Class::Store) || self.has_item(Class::EtcdState);
        if !self.is_of_node(&data_dir)
            || (had_objects && first_present(&data_dir, [STORE, ETCD_STATE])?.is_none())
        {
            return Ok(false);
        }

        // The CA may have been replaced, but it is all that identifies the cluster of an earlier release.
        if Marker::read(&data_dir)?
            .is_some_and(|marker| !marker.clusters.is_disjoint(&self.contents.clusters))
        {
            return Ok(true);
        }
        let found = authority(&fs::read(data_dir.join(NODE_KUBECONFIG))?);
        Ok(found.is_some() && found == authority(kubeconfig))
    }

    fn has_lost_settings(&self) -> anyhow::Result<bool> {
        let file = &self.contents.config_file;
        let is_saved = self.contents.items.iter().any(|item| item.path == *file);
        Ok(
            is_saved
                && !file.starts_with(&self.contents.data_dir)
                && is_missing_or_empty(&self.rebase(file))?,
        )
    }

    fn is_of_node(&self, data_dir: &Path) -> bool {
        node_of(&data_dir.join(NODE_KUBECONFIG)).as_ref() == Some(&self.contents.node)
    }

    fn has_item(&self, class: Class) -> bool {
        self.contents.items.iter().any(|item| item.class == class)
    }
}

/// The first entry of a data directory that belongs to a cluster.
fn cluster_data(data_dir: &Path) -> anyhow::Result<Option<&'static str>> {
    first_present(data_dir, IDENTITY.into_iter().chain([STORE, ETCD_STATE]))
}

/// The first of these entries that a directory has.
fn first_present(
    dir: &Path,
    names: impl IntoIterator<Item = &'static str>,
) -> anyhow::Result<Option<&'static str>> {
    for name in names {
        if !is_missing_or_empty(&dir.join(name))? {
            return Ok(Some(name));
        }
    }
    Ok(None)
}

fn authority(kubeconfig: &[u8]) -> Option<String> {
    let config = Kubeconfig::from_yaml(str::from_utf8(kubeconfig).ok()?).ok()?;
    config
        .clusters
        .into_iter()
        .find_map(|named| named.cluster?.certificate_authority_data)
}
