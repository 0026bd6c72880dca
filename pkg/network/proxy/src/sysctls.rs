//! Kernel parameters that a mode needs, and their original values.
//!
//! Two modes can need the same parameter at the same time, since relays outlive userspace mode. The last one
//! restores it.

use std::collections::{BTreeMap, HashSet};
use std::path::Path;
use std::sync::Arc;

use svcnet_netlink::sysctls;
pub use svcnet_netlink::sysctls::Error;
use svcnet_sync::Mutex;

use crate::proxy_mode::Mode;

/// The parameters that the proxy has changed, recorded in `RUN-DIR/proxy-sysctls.json`. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Sysctls {
    store: sysctls::Sysctls,
    /// Locked while a parameter changes: relays restore parameters from their own threads.
    needs: Arc<Mutex<Needs>>,
}

/// The parameters that each mode of this process needs.
type Needs = HashSet<(String, Mode)>;

impl Sysctls {
    pub fn new(run_dir: &Path) -> Self {
        Self {
            store: sysctls::Sysctls::new(run_dir, "proxy"),
            needs: Arc::default(),
        }
    }

    /// The path of the file that records the original values.
    pub fn path(&self) -> &Path {
        self.store.path()
    }

    /// The original values. A damaged file counts as empty.
    pub fn previous_values(&self) -> BTreeMap<String, String> {
        self.store.previous_values()
    }

    /// Records the parameters that a mode needs, regardless of who has set them.
    pub(crate) fn set_needed(&self, mode: Mode, names: impl IntoIterator<Item = &'static str>, needed: bool) {
        let mut needs = self.needs.lock();
        for name in names {
            if needed {
                needs.insert((name.into(), mode));
            } else {
                needs.remove(&(name.into(), mode));
            }
        }
    }

    /// The changed parameters that no mode needs any more.
    pub(crate) fn unneeded(&self, names: impl Iterator<Item = &'static str>) -> Vec<&'static str> {
        let previous = self.previous_values();
        let needs = self.needs.lock();
        names
            .filter(|name| previous.contains_key(*name) && !is_needed(&needs, name))
            .collect()
    }

    /// Sets a parameter for a mode, and records its original value.
    pub fn set(&self, mode: Mode, name: &'static str, value: &str) -> Result<(), Error> {
        let mut needs = self.needs.lock();
        needs.insert((name.into(), mode));
        self.store.set(name, value)
    }

    /// Records the original value of something other than a parameter, unless there is a record.
    pub(crate) fn record(&self, name: &str, value: &str) -> Result<(), Error> {
        self.store.record(name, value)
    }

    /// Deletes a record.
    pub(crate) fn delete_record(&self, name: &str) -> Result<(), Error> {
        self.store.remove_record(name)
    }

    /// Restores the parameters of a mode, except for those that another mode needs. Returns whether any
    /// changed.
    pub fn restore(&self, mode: Mode, names: &[&'static str]) -> Result<bool, Error> {
        let mut needs = self.needs.lock();
        for name in names {
            needs.remove(&((*name).into(), mode));
        }

        let unneeded: Vec<&str> = names
            .iter()
            .copied()
            .filter(|name| !is_needed(&needs, name))
            .collect();
        self.store.restore(&unneeded)
    }
}

fn is_needed(needs: &Needs, name: &str) -> bool {
    needs.iter().any(|(needed, _)| needed == name)
}

#[cfg(test)]
mod tests {
    use svcnet_netlink::netns::OwnedNetNs;
    use svcnet_netlink::sysctl;

    use super::*;

    #[test]
    fn the_last_mode_that_needs_a_parameter_restores_it() {
        let netns = OwnedNetNs::unique("svcnet-sys").unwrap();
        let dir = tempfile::tempdir().unwrap();
        let arp_ignore = "net/ipv4/conf/all/arp_ignore";

        netns
            .run(|| {
                let sysctls = Sysctls::new(dir.path());
                sysctls.set(Mode::Userspace, arp_ignore, "1").unwrap();
                // It has that value already, but is needed.
                sysctls.set_needed(Mode::Ipvs, [arp_ignore], true);

                let relays = sysctls.clone();
                assert!(!relays.restore(Mode::Userspace, &[arp_ignore]).unwrap());
                assert_eq!(sysctl::read(arp_ignore).unwrap(), "1");
                assert!(sysctls.unneeded([arp_ignore].into_iter()).is_empty());

                sysctls.set_needed(Mode::Ipvs, [arp_ignore], false);
                assert_eq!(sysctls.unneeded([arp_ignore].into_iter()), [arp_ignore]);
                assert!(sysctls.restore(Mode::Ipvs, &[arp_ignore]).unwrap());
                assert_eq!(sysctl::read(arp_ignore).unwrap(), "0");
            })
            .unwrap();
    }
}
