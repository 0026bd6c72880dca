//! Address leases of pods, on disk.
//!
//! # Layout
//! `DIR/lock` is locked by the process that uses the leases: the daemon, or the plugin while the daemon is
//! down. `DIR/leases/` has a JSON file for each attachment, and `last`, the most recently released lease.
//!
//! # Update protocol
//! A lease is written to a file with a leading dot and renamed before its address is used, and synced before
//! the address is reported ([`Unsynced`]). The sync runs outside the lock, in parallel with the creation of
//! the link, so that concurrent syncs share one file system commit. A release is one rename to `last`, or one
//! unlink if a newer lease was released before. Serial numbers increase. The search for a free address
//! continues after the newest lease, `last` included, so an address is reused only after all others. Once all
//! free addresses have been used since startup, the least recently released one comes first.
//!
//! # Crash recovery
//! Each step is atomic: a killed process leaves the state before or after it, and at most a dot file, which
//! the next start deletes. A power failure terminates all containers, so a lost lease does no harm. A lease
//! that was not synced may become an empty file, which the next start also deletes, like any damaged one. The
//! directory is not synced. If the container of a deleted or missing file is still running, the daemon
//! rebuilds its lease from the kernel before it assigns any address.
//!
//! # What will not scale
//! All files are read at startup: a node has hundreds of pods, not millions.
//!
//! # Leases are the only record of containers
//! They include the runtime's settings: host ports, Pod objects and the desired state for CHECK are computed
//! from leases alone. ADD writes the lease first and DEL removes it last. Link names are derived from the
//! attachment, so that leftovers of either can be found from the other.

mod ring;
mod used_up;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use nix::fcntl::{Flock, FlockArg};
use serde::{Deserialize, Serialize};

pub use crate::compat::ipam::*;
use crate::link;
use crate::protocol::{Attachment, PodRef, RuntimeConfig};
pub use ring::RangeSet;
pub use used_up::is_exhausted;

/// How many released addresses are remembered.
const RELEASED_MAX: usize = 4096;
/// The file of the most recently released lease.
const LAST: &str = "last";
/// The serial number of leases that were rebuilt from the kernel.
pub(crate) const RECOVERED: u64 = 0;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lease {
    /// A serial number greater than that of every earlier lease.
    pub serial: u64,
    pub attachment: Attachment,
    /// One address from each range set.
    pub addresses: Vec<IpAddr>,
    pub netns: PathBuf,
    /// The pod, if the runtime specified it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pod: Option<PodRef>,
    /// The network's name, which is missing in leases written by old versions.
    #[serde(default = "default_network")]
    pub network: String,
    #[serde(default)]
    pub runtime: RuntimeConfig,
    /// Whether the container may use other MAC addresses, because [`crate::protocol::NetConf::macspoofchk`]
    /// is off.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unpinned: bool,
}

impl Lease {
    /// Whether this is the lease of a container. A lease that was rebuilt from the kernel has only a hash of
    /// the container's ID.
    pub fn belongs_to(&self, container: &str) -> bool {
        let attachment = Attachment::new(container, self.attachment.ifname());
        attachment.is_ok_and(|attachment| link::hash_of(&attachment) == link::hash_of(&self.attachment))
    }
}

fn default_network() -> String {
    "svcnet".to_string()
}

/// A request for addresses; the fields are those of [`Lease`].
#[derive(Debug, Clone, Copy)]
pub struct AddressRequest<'a> {
    pub attachment: &'a Attachment,
    pub network: &'a str,
    pub netns: &'a Path,
    pub pod: Option<&'a PodRef>,
    pub runtime: &'a RuntimeConfig,
    pub unpinned: bool,
}

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("{0} is in use by another process")]
    Locked(PathBuf),
    #[error("{step} {path}: {source}")]
    File {
        step: &'static str,
        path: PathBuf,
        source: io::Error,
    },
    /// This error is only logged: the file is deleted, and the daemon rebuilds the lease if its container
    /// runs.
    #[error("{path} is not a lease: {source}")]
    NotALease {
        path: PathBuf,
        source: serde_json::Error,
    },
    #[error("failed to allocate for range {index}: no IP addresses available in range set: {set}")]
    Exhausted { index: usize, set: String },
    /// A requested address is already assigned.
    #[error(
        "failed to allocate for range {index}: requested IP address {address} is not available in range set \
         {set}{}",
        allocated_to(owner.as_ref())
    )]
    Taken {
        index: usize,
        address: IpAddr,
        set: String,
        owner: Option<Attachment>,
    },
    /// Requested addresses are in no range set, or several are in the same one.
    #[error("failed to allocate all requested IPs: {}", list(.0))]
    NotAll(Vec<IpAddr>),
}

fn allocated_to(owner: Option<&Attachment>) -> String {
    match owner {
        Some(owner) => format!(": allocated to {owner}"),
        None => String::new(),
    }
}

fn list(addresses: &[IpAddr]) -> String {
    let texts: Vec<String> = addresses.iter().map(IpAddr::to_string).collect();
    texts.join(" ")
}

/// The leases of a node.
pub struct Ipam {
    dir: PathBuf,
    _lock: Flock<File>,
    leases: HashMap<Attachment, Lease>,
    leased_addresses: BTreeSet<IpAddr>,
    /// The agent's own addresses, which have no lease.
    agent_addresses: BTreeSet<IpAddr>,
    /// The newest lease, after which the search for addresses continues.
    last: Option<Lease>,
    /// The serial number in the file [`LAST`].
    last_file_serial: u64,
    /// Addresses released since startup, with the sequence number of the release.
    released: BTreeMap<IpAddr, u64>,
    releases: u64,
    /// The attachments whose files were damaged at startup.
    damaged: Vec<Attachment>,
}

/// A lease that survives a killed process, but not a power failure. Its address must not be reported before
/// [`Self::sync`].
#[derive(Debug)]
#[must_use = "the lease is not durable"]
pub struct Unsynced {
    file: File,
    path: PathBuf,
}

impl Unsynced {
    /// Waits until the lease is on disk. It needs no lock: concurrent syncs share one commit of the file
    /// system.
    pub fn sync(self) -> Result<(), Error> {
        self.file.sync_data().map_err(file_error("sync", &self.path))
    }
}

/// Reads the leases from a node's data directory, even while its daemon is running. The result is empty if
/// the daemon has never run.
pub fn leases_of(data_dir: &Path) -> Vec<Lease> {
    let files = fs::read_dir(crate::leases_dir(data_dir).join("leases"))
        .into_iter()
        .flatten()
        .flatten();

    files
        .filter(|file| {
            file.file_name()
                .to_str()
                .is_some_and(|name| name != LAST && !name.starts_with('.'))
        })
        // The file may be deleted in the meantime.
        .filter_map(|file| fs::read(file.path()).ok())
        .filter_map(|json| serde_json::from_slice(&json).ok())
        .collect()
}

impl Ipam {
    /// Opens the directory, creating it if necessary, and reads the leases.
    pub fn open(dir: impl Into<PathBuf>) -> Result<Self, Error> {
        let dir = dir.into();
        let leases_dir = dir.join("leases");
        fs::create_dir_all(&leases_dir).map_err(file_error("create", &leases_dir))?;

        let lock_path = dir.join("lock");
        let file = OpenOptions::new()
            .write(true)
            .create(true)
            .truncate(false)
            .open(&lock_path)
            .map_err(file_error("open", &lock_path))?;
        let lock =
            Flock::lock(file, FlockArg::LockExclusiveNonblock).map_err(|_| Error::Locked(dir.clone()))?;

        let mut ipam = Self {
            dir: leases_dir,
            _lock: lock,
            leases: HashMap::new(),
            leased_addresses: BTreeSet::new(),
            agent_addresses: BTreeSet::new(),
            last: None,
            last_file_serial: 0,
            released: BTreeMap::new(),
            releases: 0,
            damaged: Vec::new(),
        };
        ipam.read()?;
        Ok(ipam)
    }

    fn read(&mut self) -> Result<(), Error> {
        for entry in fs::read_dir(&self.dir).map_err(file_error("list", &self.dir))? {
            let path = entry.map_err(file_error("list", &self.dir))?.path();
            let name = path.file_name().and_then(|n| n.to_str()).unwrap_or_default();
            if name.starts_with('.') {
                fs::remove_file(&path).map_err(file_error("remove", &path))?;
                continue;
            }

            let lease = match read_lease(&path, name) {
                Ok(lease) => lease,
                Err(error) => {
                    tracing::info!(%error, "deleting a damaged lease file");
                    if let Err(error) = fs::remove_file(&path) {
                        tracing::warn!(%error, lease = name, "cannot delete a damaged lease file");
                    }

                    if let Some((id, ifname)) = name.split_once('@')
                        && let Ok(attachment) = Attachment::new(id, ifname)
                    {
                        self.damaged.push(attachment);
                    }
                    continue;
                }
            };

            self.update_last(&lease);
            if name == LAST {
                self.last_file_serial = lease.serial;
            } else {
                self.leased_addresses.extend(&lease.addresses);
                self.leases.insert(lease.attachment.clone(), lease);
            }
        }

        Ok(())
    }

    fn update_last(&mut self, lease: &Lease) {
        if self.last.as_ref().is_none_or(|last| last.serial < lease.serial) {
            self.last = Some(lease.clone());
        }
    }

    pub(crate) fn damaged(&self) -> impl Iterator<Item = &Attachment> {
        self.damaged.iter()
    }

    /// Adds or replaces a rebuilt lease. Its addresses are reserved even if it cannot be written.
    pub(crate) fn adopt(&mut self, lease: Lease) -> Result<(), Error> {
        let written = self.write(&lease);
        self.leased_addresses.extend(&lease.addresses);
        self.leases.insert(lease.attachment.clone(), lease);
        // The lease needs no sync, because no container survives a power failure.
        written.map(drop)
    }

    /// The attachment under which a container's lease is stored: its own, or the placeholder of a rebuilt
    /// lease.
    pub(crate) fn resolve(&self, attachment: &Attachment) -> Attachment {
        let hash = link::hash_of(attachment);
        let placeholder = self
            .leases
            .keys()
            .find(|other| link::placeholder_hash(other) == Some(&hash));
        placeholder.unwrap_or(attachment).clone()
    }

    /// When the file of a lease was written.
    pub(crate) fn written_at(&self, attachment: &Attachment) -> Option<SystemTime> {
        fs::metadata(self.path(attachment))
            .and_then(|file| file.modified())
            .ok()
    }

    pub fn get(&self, attachment: &Attachment) -> Option<&Lease> {
        self.leases.get(attachment)
    }

    /// All leases, unordered.
    pub fn leases(&self) -> impl Iterator<Item = &Lease> {
        self.leases.values()
    }

    /// Assigns an address of each range set to an attachment, or returns its existing lease, which an
    /// unfinished or repeated ADD has. The caller must sync the lease before it reports the addresses.
    pub fn reserve(
        &mut self,
        request: &AddressRequest<'_>,
        sets: &[RangeSet],
    ) -> Result<(Lease, Unsynced), Error> {
        if let Some(lease) = self.leases.get(request.attachment) {
            let unsynced = self.reopen_for_sync(request.attachment)?;
            return Ok((lease.clone(), unsynced));
        }

        let addresses = self.choose_addresses(&request.runtime.ips, sets)?;
        let lease = Lease {
            serial: self.last.as_ref().map_or(0, |last| last.serial) + 1,
            attachment: request.attachment.clone(),
            addresses,
            netns: request.netns.to_path_buf(),
            pod: request.pod.cloned(),
            network: request.network.to_string(),
            runtime: request.runtime.clone(),
            unpinned: request.unpinned,
        };
        let unsynced = self.write(&lease)?;

        self.leased_addresses.extend(&lease.addresses);
        for address in &lease.addresses {
            self.released.remove(address);
        }

        self.update_last(&lease);
        self.leases.insert(lease.attachment.clone(), lease.clone());

        Ok((lease, unsynced))
    }

    /// Chooses an address of each set, the requested ones first.
    fn choose_addresses(&self, requested: &[IpAddr], sets: &[RangeSet]) -> Result<Vec<IpAddr>, Error> {
        let mut requested = requested.to_vec();
        let mut addresses = Vec::with_capacity(sets.len());
        for (index, set) in sets.iter().enumerate() {
            let position = requested.iter().position(|address| set.contains(*address));
            let preferred = position.map(|position| requested.remove(position));

            let address = match preferred {
                Some(address) if self.is_allocated(address) => {
                    return Err(Error::Taken {
                        index,
                        address,
                        set: set.to_string(),
                        owner: self.owner(address).cloned(),
                    });
                }
                Some(address) => address,
                None => self.next_free(set).ok_or_else(|| Error::Exhausted {
                    index,
                    set: set.to_string(),
                })?,
            };

            addresses.push(address);
        }

        if requested.is_empty() {
            Ok(addresses)
        } else {
            Err(Error::NotAll(requested))
        }
    }

    fn next_free(&self, set: &RangeSet) -> Option<IpAddr> {
        let after = self
            .last
            .iter()
            .flat_map(|lease| &lease.addresses)
            .copied()
            .find(|address| set.contains(*address));

        set.next_free(after, |address| {
            self.is_allocated(address) || self.released.contains_key(&address)
        })
        .or_else(|| self.least_recently_released(set))
    }

    fn least_recently_released(&self, set: &RangeSet) -> Option<IpAddr> {
        self.released
            .iter()
            .filter(|(address, _)| set.contains(**address) && !self.is_allocated(**address))
            .min_by_key(|(_, sequence)| **sequence)
            .map(|(address, _)| *address)
    }

    fn is_allocated(&self, address: IpAddr) -> bool {
        self.leased_addresses.contains(&address) || self.agent_addresses.contains(&address)
    }

    /// Fails if a set has no free address. An address held by [`Self::hold`] counts as free: containers take
    /// precedence.
    pub fn check_free(&self, sets: &[RangeSet]) -> Result<(), Error> {
        match self.choose_addresses(&[], sets) {
            Err(Error::Exhausted { index, .. })
                if sets
                    .get(index)
                    .is_some_and(|set| self.agent_addresses.iter().any(|address| set.contains(*address))) =>
            {
                Ok(())
            }
            other => other.map(drop),
        }
    }

    /// Reserves an address of a set for this process until [`Self::unhold`], preferring `preferred`. Returns
    /// `None` if the set has no free address.
    pub fn hold(&mut self, set: &RangeSet, preferred: IpAddr) -> Option<IpAddr> {
        let address = if self.is_allocated(preferred) {
            self.next_free(set)?
        } else {
            preferred
        };
        self.agent_addresses.insert(address);
        Some(address)
    }

    pub fn unhold(&mut self, address: IpAddr) {
        self.agent_addresses.remove(&address);
    }

    /// Whether a set has an address that is neither leased nor held.
    pub(crate) fn has_free(&self, set: &RangeSet) -> bool {
        self.next_free(set).is_some()
    }

    fn owner(&self, address: IpAddr) -> Option<&Attachment> {
        self.leases
            .values()
            .find(|lease| lease.addresses.contains(&address))
            .map(|lease| &lease.attachment)
    }

    /// Returns a sync handle for a lease that a killed process may not have synced.
    fn reopen_for_sync(&self, attachment: &Attachment) -> Result<Unsynced, Error> {
        let path = self.path(attachment);
        let file = File::open(&path).map_err(file_error("open", &path))?;
        Ok(Unsynced { file, path })
    }

    fn write(&self, lease: &Lease) -> Result<Unsynced, Error> {
        let path = self.path(&lease.attachment);
        let file = self
            .write_file(lease, &path)
            .map_err(file_error("write", &path))?;
        Ok(Unsynced { file, path })
    }

    fn write_file(&self, lease: &Lease, path: &Path) -> io::Result<File> {
        fs::create_dir_all(&self.dir)?;

        let temp_path = self.dir.join(format!(".{}", file_name(&lease.attachment)));
        let mut file = File::create(&temp_path)?;
        let json = serde_json::to_vec(lease)?;
        file.write_all(&json)?;
        fs::rename(&temp_path, path)?;
        Ok(file)
    }

    /// Frees an attachment's addresses, and returns its old lease. After an error they stay assigned.
    pub fn release(&mut self, attachment: &Attachment) -> Result<Option<Lease>, Error> {
        let Some(lease) = self.leases.get(attachment) else {
            return Ok(None);
        };

        let path = self.path(attachment);
        if lease.serial > self.last_file_serial {
            let last = self.dir.join(LAST);
            free_in_background(&last, || fs::rename(&path, &last)).map_err(file_error("rename", &path))?;
            self.last_file_serial = lease.serial;
        } else {
            free_in_background(&path, || fs::remove_file(&path)).map_err(file_error("remove", &path))?;
        }

        let lease = self.leases.remove(attachment);
        for address in lease.iter().flat_map(|l| &l.addresses) {
            self.leased_addresses.remove(address);
            self.releases += 1;
            self.released.insert(*address, self.releases);
        }

        if self.released.len() > RELEASED_MAX {
            let oldest = self.releases.saturating_sub(RELEASED_MAX as u64);
            self.released.retain(|_, sequence| *sequence > oldest);
        }

        Ok(lease)
    }

    fn path(&self, attachment: &Attachment) -> PathBuf {
        self.dir.join(file_name(attachment))
    }
}

/// Runs `unlink`, which removes or replaces a file, without waiting until the file's blocks are free. That
/// happens when its last descriptor is closed, and takes milliseconds on a file system that discards them.
fn free_in_background(path: &Path, unlink: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
    let file = File::open(path);
    ignore_missing(unlink())?;

    if let Ok(file) = file {
        // If no thread can start, this one closes the file.
        _ = std::thread::Builder::new().spawn(move || drop(file));
    }
    Ok(())
}

/// Ignores a missing file, which another program may have deleted.
fn ignore_missing(result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other,
    }
}

fn read_lease(path: &Path, name: &str) -> Result<Lease, Error> {
    let bytes = fs::read(path).map_err(file_error("read", path))?;
    let lease = serde_json::from_slice::<Lease>(&bytes).and_then(|lease| {
        if name == LAST || name == file_name(&lease.attachment) {
            Ok(lease)
        } else {
            Err(serde::de::Error::custom("it belongs to another container"))
        }
    });

    let path = path.to_path_buf();
    lease.map_err(|source| Error::NotALease { path, source })
}

/// The file name of a lease. Container IDs contain no `@`, and neither part contains a slash.
fn file_name(attachment: &Attachment) -> String {
    format!("{}@{}", attachment.container(), attachment.ifname())
}

fn file_error<'a>(step: &'static str, path: &'a Path) -> impl Fn(io::Error) -> Error + 'a {
    move |source| Error::File {
        step,
        path: path.to_path_buf(),
        source,
    }
}

#[cfg(test)]
mod tests;
