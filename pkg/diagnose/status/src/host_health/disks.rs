//! Measures the file systems to which svcnet and the kubelet write.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use nix::sys::statvfs::{FsFlags, statvfs};
use svcnet_files::identity::{Presence, Registry};
use svcnet_files::mountinfo;
use svcnet_host_kubelet::inspect::{Resource, Threshold};
use svcnet_model::wellknown::DIRECTORIES_FILE;

use super::HostSettings;
use super::facts::{Disk, DiskState, DiskUse, Installation, Supply};
use super::step::{Step, Unfinished};

/// A directory to measure.
#[derive(Clone)]
struct Target {
    dir: PathBuf,
    use_: DiskUse,
    /// The record of the volume and snapshot directories.
    registry_file: PathBuf,
    thresholds: Vec<Threshold>,
}

struct Measured {
    device: String,
    disk: Disk,
}

/// Adds each file system once. `thresholds` is `None` on a host without a kubelet.
pub(super) fn read(found: &mut Installation, settings: &HostSettings, thresholds: Option<&[Threshold]>) {
    let registry_file = settings.data_dir.join(DIRECTORIES_FILE);
    let mut dirs = BTreeSet::new();
    if let Some(thresholds) = thresholds {
        dirs.insert((DiskUse::Pods, svcnet_host_kubelet::ROOT_DIR.into()));
        let paths = thresholds.iter().filter_map(|threshold| threshold.path.clone());
        dirs.extend(paths.map(|path| (DiskUse::Pods, path)));
    }

    if found.missing_data_dir.is_none() {
        dirs.insert((DiskUse::Data, settings.data_dir.clone()));
        dirs.insert((DiskUse::Data, settings.data_dir.join("etcd")));
        let snapshots = snapshot_dir(settings).filter(|_| found.is_server);

        let recorded = Registry::new(&registry_file).entries();
        let recorded = found.checked(recorded.map_err(|error| format!("the disks of volumes ({error})")));
        let volumes = recorded.unwrap_or_default().into_keys();
        let volumes = volumes.filter(|dir| Some(dir) != snapshots.as_ref());
        dirs.extend(volumes.map(|dir| (DiskUse::Volumes, dir)));
        dirs.extend(snapshots.map(|dir| (DiskUse::Snapshots, dir)));
    }

    let mut steps = Vec::new();
    for (use_, dir) in dirs {
        let mut thresholds = thresholds.unwrap_or_default().to_vec();
        thresholds.retain(|threshold| threshold.path.as_ref() == Some(&dir));
        let subject = format!("{} for {use_:?}", dir.display());
        let target = Target {
            dir,
            use_,
            registry_file: registry_file.clone(),
            thresholds,
        };
        steps.push((Step::start(&subject, &target, |target| target.measure()), target));
    }

    let mut disks: BTreeMap<(String, bool), Disk> = BTreeMap::new();
    for (step, Target { dir, use_, .. }) in steps {
        match step.wait() {
            Ok(Ok(Some(Measured { device, disk }))) => {
                // One device may have a read-only mount and a writable one.
                let entry = disks.entry((device, matches!(disk.state, DiskState::ReadOnly)));
                entry.and_modify(|known| merge(known, &disk)).or_insert(disk);
            }
            Ok(Ok(None)) => {}
            Ok(Err(error)) if error.kind() == ErrorKind::PermissionDenied => {
                found.unchecked.push(format!("{} ({error})", dir.display()));
            }
            Ok(Err(error)) => found
                .disks
                .push(disk(&dir, use_, DiskState::Failed(error.to_string()))),
            Err(error) => add_failure(found, &dir, use_, &error),
        }
    }
    found.disks.extend(disks.into_values());
}

pub(super) fn add_failure(found: &mut Installation, dir: &Path, use_: DiskUse, error: &Unfinished) {
    if error.is_hung {
        found.disks.push(disk(dir, use_, DiskState::Hung));
    } else {
        found.unchecked.push(error.to_string());
    }
}

fn snapshot_dir(settings: &HostSettings) -> Option<PathBuf> {
    let schedule = settings.values.get("snapshot-schedule")?;
    // YAML reads `off` as a boolean.
    if ["off", "false"].contains(&schedule.as_str()) {
        return None;
    }
    let configured = settings.values.get("snapshot-dir");
    Some(configured.map_or_else(|| settings.data_dir.join("snapshots"), PathBuf::from))
}

fn disk(path: &Path, use_: DiskUse, state: DiskState) -> Disk {
    Disk {
        path: path.display().to_string(),
        uses: [use_].into(),
        state,
    }
}

fn merge(known: &mut Disk, other: &Disk) {
    known.uses.extend(&other.uses);
    if let DiskState::Writable { bytes, inodes } = &mut known.state
        && let DiskState::Writable {
            bytes: other_bytes,
            inodes: other_inodes,
        } = &other.state
    {
        bytes.eviction_threshold = bytes.eviction_threshold.max(other_bytes.eviction_threshold);
        inodes.eviction_threshold = inodes.eviction_threshold.max(other_inodes.eviction_threshold);
    }
}

impl Target {
    /// Returns `None` for a directory that is not in use.
    fn measure(&self) -> io::Result<Option<Measured>> {
        if matches!(self.use_, DiskUse::Volumes | DiskUse::Snapshots)
            && let Presence::Missing(missing) = Registry::new(&self.registry_file).check(&self.dir)?
        {
            // `checks::volumes` reports those of volumes, and knows whether any volume needs them.
            return match (self.use_, &missing.unmounted) {
                (DiskUse::Snapshots, Some(_)) => Err(io::Error::other(missing)),
                _ => Ok(None),
            };
        }

        let Some(dir) = svcnet_files::if_found(fs::canonicalize(&self.dir))? else {
            return Ok(None);
        };
        if self.use_ == DiskUse::Volumes && !has_volumes(&dir)? {
            return Ok(None);
        }

        let mount = mountinfo::read()?
            .into_iter()
            .filter(|mount| dir.starts_with(&mount.point))
            .max_by_key(|mount| mount.point.components().count());
        let state = self.state(mount.as_ref().map_or("", |mount| &mount.super_options))?;
        // In a chroot, the root's mount is not listed.
        let (device, point) = mount.map_or_else(
            || (String::new(), "/".into()),
            |mount| (mount.device, mount.point),
        );
        Ok(Some(Measured {
            device,
            disk: disk(&point, self.use_, state),
        }))
    }

    fn state(&self, mount_options: &str) -> io::Result<DiskState> {
        // After an error, the ext4 of recent kernels shows these options instead of `ro`.
        let has_option = |name| mount_options.split(',').any(|option| option == name);
        if has_option("shutdown") {
            return Ok(DiskState::Failed(
                "the kernel has shut its file system down".to_string(),
            ));
        }
        let stat = statvfs(&self.dir)?;
        if stat.flags().contains(FsFlags::ST_RDONLY) || has_option("emergency_ro") {
            return Ok(DiskState::ReadOnly);
        }

        let bytes = |blocks: u64| blocks.saturating_mul(stat.fragment_size());
        Ok(DiskState::Writable {
            bytes: self.supply(
                Resource::DiskBytes,
                bytes(stat.blocks()),
                bytes(stat.blocks_available()),
            ),
            inodes: self.supply(Resource::DiskInodes, stat.files(), stat.files_free()),
        })
    }

    fn supply(&self, resource: Resource, total: u64, free: u64) -> Supply {
        let thresholds = self
            .thresholds
            .iter()
            .filter(|threshold| threshold.resource == resource);
        Supply {
            total,
            free,
            eviction_threshold: thresholds
                .map(|threshold| threshold.free_min(total))
                .max()
                .unwrap_or(0),
        }
    }
}

/// The record also has directories that were used once.
fn has_volumes(dir: &Path) -> io::Result<bool> {
    let mut entries = fs::read_dir(dir)?.flatten();
    Ok(entries.any(|entry| entry.file_name().to_string_lossy().starts_with("pvc-")))
}
