//! Kernel parameters that a role changes, with their previous values.
//!
//! The previous value is recorded first, in `RUN-DIR/ROLE-sysctls.json`, so that a later process or `svcnet
//! cleanup` can restore it. Each role has its own file, because roles may run in separate processes.
//! Parameters of links that svcnet creates are not recorded: they are deleted with the link.
//!
//! Two parameters set others (`inet_forward_change` and `addrconf_fixup_forwarding` in the kernel):
//! `net/ipv4/ip_forward` and `net/ipv6/conf/all/forwarding` set the forwarding of all links, and the former
//! inverts `accept_redirects`. Those are recorded too, and restored afterwards.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::MutexGuard;

use svcnet_files::READABLE;
use svcnet_sync::Mutex;

use crate::sysctl;

const FILE_SUFFIX: &str = "-sysctls.json";
const IPV4_FORWARD: &str = "net/ipv4/ip_forward";
const IPV6_FORWARD: &str = "net/ipv6/conf/all/forwarding";

/// Held while a file is read and written: several threads of a role restore parameters.
static FILE: Mutex<()> = Mutex::new(());

/// Locks the files of a directory against other threads and processes, such as `svcnet cleanup`. A missing
/// directory has no files to lock.
struct Lock {
    _threads: MutexGuard<'static, ()>,
    _processes: Option<File>,
}

impl Lock {
    fn of(path: &Path) -> Self {
        let threads = FILE.lock();
        let dir = path.parent().and_then(|dir| File::open(dir).ok());
        let processes = match dir {
            Some(dir) if dir.lock().is_ok() => Some(dir),
            _ => None,
        };

        Self {
            _threads: threads,
            _processes: processes,
        }
    }
}

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    Kernel(#[from] sysctl::Error),
    /// The previous value could not be recorded.
    #[error("write {path}: {source}")]
    Write { path: PathBuf, source: io::Error },
}

impl Error {
    /// Whether the parameter does not exist: the kernel lacks the feature, or the link is gone.
    pub fn is_gone(&self) -> bool {
        matches!(self, Self::Kernel(error) if error.is_gone())
    }
}

/// The parameters that a role has changed. Cheap to clone.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Sysctls {
    path: PathBuf,
}

impl Sysctls {
    pub fn new(run_dir: &Path, role: &str) -> Self {
        Self {
            path: run_dir.join(format!("{role}{FILE_SUFFIX}")),
        }
    }

    /// The records of every role that has a file in the directory.
    pub fn all(run_dir: &Path) -> Vec<Self> {
        let Ok(entries) = fs::read_dir(run_dir) else {
            return Vec::new();
        };

        let mut paths: Vec<PathBuf> = entries
            .flatten()
            .map(|entry| entry.path())
            .filter(|path| path.to_string_lossy().ends_with(FILE_SUFFIX))
            .collect();
        paths.sort();
        paths.into_iter().map(|path| Self { path }).collect()
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The previous values. A corrupt file counts as empty.
    pub fn previous_values(&self) -> BTreeMap<String, String> {
        let text = fs::read(&self.path).unwrap_or_default();
        serde_json::from_slice(&text).unwrap_or_default()
    }

    /// The previous values in restore order: a parameter that sets others comes before them.
    pub fn previous_values_in_order(&self) -> Vec<(String, String)> {
        let mut previous: Vec<_> = self.previous_values().into_iter().collect();
        previous.sort_by_key(|(name, _)| ![IPV4_FORWARD, IPV6_FORWARD].contains(&name.as_str()));
        previous
    }

    /// Sets a parameter, and records its previous value.
    pub fn set(&self, name: &str, value: &str) -> Result<(), Error> {
        let _lock = Lock::of(&self.path);
        let current = sysctl::read(name)?;
        if current == value {
            return Ok(());
        }

        let before = self.previous_values();
        let mut previous = before.clone();
        previous.entry(name.into()).or_insert(current);
        for dependent in dependent_parameters(name) {
            if let Ok(current) = sysctl::read(&dependent) {
                previous.entry(dependent).or_insert(current);
            }
        }

        if previous != before {
            self.write(&previous)?;
        }

        if let Err(error) = sysctl::set(name, value) {
            // There is nothing to restore.
            self.write(&before)?;
            return Err(error.into());
        }

        Ok(())
    }

    /// Records the previous value of a setting other than a sysctl, unless one is already recorded.
    pub fn record(&self, name: &str, value: &str) -> Result<(), Error> {
        let _lock = Lock::of(&self.path);
        let mut previous = self.previous_values();
        if previous.contains_key(name) {
            return Ok(());
        }

        previous.insert(name.into(), value.into());
        self.write(&previous)
    }

    /// Removes a record.
    pub fn remove_record(&self, name: &str) -> Result<(), Error> {
        let _lock = Lock::of(&self.path);
        let mut previous = self.previous_values();
        match previous.remove(name) {
            Some(_) => self.write(&previous),
            None => Ok(()),
        }
    }

    /// Restores parameters, and returns whether any changed. Links that are gone are skipped.
    pub fn restore(&self, names: &[&str]) -> Result<bool, Error> {
        let _lock = Lock::of(&self.path);
        let mut previous = self.previous_values();
        let mut changed = false;

        for (name, value) in self.previous_values_in_order() {
            if names.contains(&name.as_str()) {
                match sysctl::set(&name, &value) {
                    Ok(before) => changed |= before.is_some(),
                    Err(error) if error.is_gone() => {}
                    Err(error) => return Err(error.into()),
                }
                previous.remove(&name);
                self.write(&previous)?;
            }
        }

        Ok(changed)
    }

    fn write(&self, previous: &BTreeMap<String, String>) -> Result<(), Error> {
        write_record(&self.path, previous).map_err(|source| Error::Write {
            path: self.path.clone(),
            source,
        })
    }
}

fn write_record(path: &Path, previous: &BTreeMap<String, String>) -> io::Result<()> {
    if previous.is_empty() {
        return svcnet_files::remove(path);
    }
    svcnet_files::replace(path, &serde_json::to_vec(previous)?, READABLE)
}

/// The parameters that the kernel sets together with this one.
fn dependent_parameters(name: &str) -> Vec<String> {
    let (family, fixed): (&str, &[&str]) = match name {
        IPV4_FORWARD => ("net/ipv4/conf", &["net/ipv4/conf/all/accept_redirects"]),
        IPV6_FORWARD => ("net/ipv6/conf", &[]),
        _ => return Vec::new(),
    };

    let mut names = Vec::new();
    if let Ok(entries) = fs::read_dir(Path::new("/proc/sys").join(family)) {
        for entry in entries.flatten() {
            let link = entry.file_name();
            if link != "all" {
                names.push(format!("{family}/{}/forwarding", link.to_string_lossy()));
            }
        }
    }

    names.extend(fixed.iter().map(ToString::to_string));
    names
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::netns::OwnedNetNs;

    fn read_all(names: &[&str]) -> Vec<String> {
        names.iter().map(|name| sysctl::read(name).unwrap()).collect()
    }

    #[test]
    fn former_values_are_restored() {
        let netns = OwnedNetNs::unique("svcnet-sys").unwrap();
        let dir = tempfile::tempdir().unwrap();
        let ignore = "net/ipv4/conf/all/arp_ignore";
        let announce = "net/ipv4/conf/all/arp_announce";

        netns
            .run(|| {
                sysctl::set(ignore, "8").unwrap();
                sysctl::set(announce, "0").unwrap();

                let sysctls = Sysctls::new(&dir.path().join("run"), "proxy");
                sysctls.set(ignore, "1").unwrap();
                sysctls.set(ignore, "2").unwrap();
                sysctls.set(announce, "0").unwrap();
                assert_eq!(
                    sysctls.previous_values().len(),
                    1,
                    "an unchanged parameter is not recorded"
                );

                // Another process finds the records.
                let [other] = Sysctls::all(&dir.path().join("run")).try_into().unwrap();
                assert!(other.restore(&[ignore, announce]).unwrap());
                assert_eq!(sysctl::read(ignore).unwrap(), "8");
                assert!(!sysctls.path().exists());
                assert!(!sysctls.restore(&[ignore]).unwrap());
            })
            .unwrap();
    }

    #[test]
    fn forwarding_is_restored_with_its_followers() {
        let netns = OwnedNetNs::unique("svcnet-sys").unwrap();
        let dir = tempfile::tempdir().unwrap();
        let mut rt = crate::Rtnl::open_in(&netns).unwrap();
        rt.add_bridge("br1", None, None).unwrap();
        rt.add_bridge("br2", None, None).unwrap();

        netns
            .run(|| {
                let names = [
                    IPV4_FORWARD,
                    "net/ipv4/conf/all/accept_redirects",
                    "net/ipv4/conf/default/forwarding",
                    "net/ipv4/conf/br1/forwarding",
                    IPV6_FORWARD,
                    "net/ipv6/conf/default/forwarding",
                    "net/ipv6/conf/br1/forwarding",
                ];

                // An operator's settings: one link forwards, and redirects are ignored.
                for (name, value) in [
                    (IPV4_FORWARD, "0"),
                    ("net/ipv4/conf/all/accept_redirects", "0"),
                    ("net/ipv4/conf/br1/forwarding", "1"),
                    ("net/ipv6/conf/br1/forwarding", "1"),
                ] {
                    sysctl::set(name, value).unwrap();
                }

                let before = read_all(&names);

                let sysctls = Sysctls::new(dir.path(), "overlay");
                sysctls.set(IPV4_FORWARD, "1").unwrap();
                sysctls.set(IPV6_FORWARD, "1").unwrap();
                assert_ne!(read_all(&names), before);

                rt.delete_link_named("br2").unwrap();
                let previous = sysctls.previous_values();
                let all: Vec<&str> = previous.keys().map(String::as_str).collect();
                assert!(sysctls.restore(&all).unwrap());
                assert_eq!(read_all(&names), before);
                assert!(!sysctls.path().exists());
            })
            .unwrap();
    }
}
