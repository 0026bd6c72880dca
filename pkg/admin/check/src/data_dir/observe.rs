//! Reads what a host knows about a data directory, including the traces of releases without markers.

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::{env, fs, io};

use serde::Deserialize;
use svcnet_files::identity::{Marker, Presence};
use svcnet_files::mountinfo::{self, Mount};
use svcnet_files::{if_found, resolve};
use svcnet_model::wellknown::{DEFAULT_DATA_DIR, DEFAULT_KUBECONFIG};
use svcnet_runtime::kubeconfig;

use super::decide::Observed;
use super::{is_recorded, registry};

/// Every process writes this file to its data directory and to the default one, for `svcnet cleanup`.
const FOOTPRINT_FILE: &str = "footprint.json";
const NODE_KUBECONFIG: &str = "agent/kubeconfig.yaml";
/// The directories that have an entry for an installed service. A package's unit counts once it is enabled.
const SERVICE_DIRS: [&str; 3] = [
    "/etc/systemd/system",
    "/etc/systemd/system/multi-user.target.wants",
    "/etc/init.d",
];
/// Each service, and a file outside the data directory that it writes at its first start.
const SERVICE_TRACES: [(&str, &str); 2] = [
    ("svcnet-server", DEFAULT_KUBECONFIG),
    ("svcnet-agent", "/etc/cni/net.d/10-svcnet.conflist"),
];

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Footprint {
    data_dirs: BTreeSet<PathBuf>,
    kubeconfigs: BTreeSet<PathBuf>,
}

pub(super) fn observe(dir: &Path) -> io::Result<Observed> {
    let dir = &std::path::absolute(dir)?;
    if is_temporary_path(dir) && !is_recorded(dir) {
        return Ok(Observed::Usable);
    }

    if let Presence::Missing(missing) = registry().check(dir)? {
        return Ok(Observed::Mismatch {
            missing,
            has_data_on_new_mount: has_data_on_new_mount(dir)?,
        });
    }
    if Marker::read(dir)?.is_some() || !is_permanent(dir)? {
        return Ok(Observed::Usable);
    }

    for name in [FOOTPRINT_FILE, NODE_KUBECONFIG, "pki", "store", "cache"] {
        if dir.join(name).try_exists()? {
            return Ok(Observed::Unmarked {
                is_on_root_disk: mount_of(dir)?.is_some_and(|mount| mount.point == Path::new("/")),
                has_other_ca: has_other_ca(dir)?,
            });
        }
    }
    Ok(Observed::Unused {
        evidence: evidence_of_use(dir)?,
    })
}

/// Whether a directory is expected at the next boot, and this process may record that in `/etc`.
pub(super) fn is_permanent(dir: &Path) -> io::Result<bool> {
    if !owns_etc() || is_temporary_path(&resolve(dir)?) {
        return Ok(false);
    }
    Ok(mount_of(dir)?.is_none_or(|mount| !["tmpfs", "ramfs"].contains(&mount.fs_type.as_str())))
}

/// The data directories that any release has used on this host since their last cleanup.
pub(super) fn former_data_dirs() -> io::Result<BTreeSet<PathBuf>> {
    Ok(footprint()?.data_dirs)
}

fn is_temporary_path(dir: &Path) -> bool {
    ["/tmp".into(), "/var/tmp".into(), env::temp_dir()]
        .iter()
        // An empty TMPDIR is a prefix of every path.
        .any(|temporary| temporary.parent().is_some() && dir.starts_with(temporary))
}

/// Lab nodes and tests share the host's `/etc`, but have their own network.
fn owns_etc() -> bool {
    is_same_file("/proc/self/ns/net", "/proc/1/ns/net") == Some(true)
        || is_same_file("/etc", "/proc/1/root/etc") == Some(false)
}

/// Returns `None` if either file is inaccessible.
fn is_same_file(first: &str, second: &str) -> Option<bool> {
    let first = fs::metadata(first).ok()?;
    let second = fs::metadata(second).ok()?;
    Some(first.dev() == second.dev() && first.ino() == second.ino())
}

fn mount_of(dir: &Path) -> io::Result<Option<Mount>> {
    let dir = resolve(dir)?;
    Ok(mountinfo::read()?
        .into_iter()
        .filter(|mount| dir.starts_with(&mount.point))
        .max_by_key(|mount| mount.point.components().count()))
}

fn has_data_on_new_mount(dir: &Path) -> io::Result<bool> {
    let Some(recorded) = registry().entries()?.remove(dir).and_then(|entry| entry.disk) else {
        return Ok(false);
    };

    Ok(dir.join(FOOTPRINT_FILE).try_exists()?
        && dir.join(NODE_KUBECONFIG).try_exists()?
        && mount_of(dir)?.is_some_and(|mount| !recorded.mount_point.starts_with(mount.point)))
}

/// A server writes its node's kubeconfig and the administrator's together. So if their CAs differ, and no
/// other path was in use, another directory was at this path.
fn has_other_ca(dir: &Path) -> io::Result<bool> {
    let footprint = footprint()?;
    if footprint.data_dirs != BTreeSet::from([dir.to_path_buf()])
        || footprint.kubeconfigs != BTreeSet::from([PathBuf::from(DEFAULT_KUBECONFIG)])
        || !dir.join("pki").try_exists()?
    {
        return Ok(false);
    }

    let own = authorities(&dir.join(NODE_KUBECONFIG));
    let last = authorities(Path::new(DEFAULT_KUBECONFIG));
    Ok(!own.is_empty() && !last.is_empty() && own.is_disjoint(&last))
}

fn authorities(file: &Path) -> BTreeSet<String> {
    let clusters = kubeconfig::read(file).unwrap_or_default().clusters;
    clusters
        .into_iter()
        .filter_map(|named| named.cluster?.certificate_authority_data)
        .collect()
}

fn evidence_of_use(dir: &Path) -> io::Result<Option<PathBuf>> {
    let default_dir = Path::new(DEFAULT_DATA_DIR);
    if former_data_dirs()?.contains(dir) {
        return Ok(Some(default_dir.join(FOOTPRINT_FILE)));
    }

    // The footprint is missing together with the default directory.
    if dir == default_dir {
        for (service, trace) in SERVICE_TRACES {
            if is_installed(service)? && Path::new(trace).try_exists()? {
                return Ok(Some(trace.into()));
            }
        }
    }
    Ok(None)
}

fn is_installed(service: &str) -> io::Result<bool> {
    for dir in SERVICE_DIRS {
        let script = Path::new(dir).join(service);
        if script.try_exists()? || script.with_extension("service").try_exists()? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// A damaged file counts as empty, as it does for its writers.
fn footprint() -> io::Result<Footprint> {
    let text = if_found(fs::read(Path::new(DEFAULT_DATA_DIR).join(FOOTPRINT_FILE)))?;
    Ok(serde_json::from_slice(&text.unwrap_or_default()).unwrap_or_default())
}
