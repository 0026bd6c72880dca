//! The hosts of a table, split into shards that tables share: a change copies only the affected shards.

use std::collections::HashMap;
use std::sync::Arc;

use foldhash::fast::RandomState;
use svcnet_runtime::ops::shrink::Shrink as _;

use super::Name;

/// The number of shards. With 10,000 hosts, each holds about 80.
const SHARDS: usize = 128;

#[derive(Debug, Clone)]
pub struct HostNames(Vec<Shard>);

type Shard = Arc<HashMap<String, Arc<Name>, RandomState>>;

impl Default for HostNames {
    fn default() -> Self {
        Self(vec![Shard::default(); SHARDS])
    }
}

impl HostNames {
    pub fn get(&self, name: &str) -> Option<&Name> {
        self.get_key_value(name).map(|(_, entry)| entry)
    }

    pub fn get_key_value(&self, name: &str) -> Option<(&str, &Name)> {
        let (name, entry) = self.0[shard(name)].get_key_value(name)?;
        Some((name, entry))
    }

    pub fn iter(&self) -> impl Iterator<Item = (&str, &Name)> {
        self.0
            .iter()
            .flat_map(|shard| shard.iter())
            .map(|(name, entry)| (name.as_str(), &**entry))
    }

    /// `None` removes the name.
    pub(crate) fn set(&mut self, name: String, entry: Option<Name>) {
        let shard = Arc::make_mut(&mut self.0[shard(&name)]);
        if let Some(entry) = entry {
            shard.insert(name, Arc::new(entry));
        } else {
            shard.remove(&name);
            shard.shrink_if_sparse();
        }
    }
}

impl Extend<(String, Name)> for HostNames {
    fn extend<I: IntoIterator<Item = (String, Name)>>(&mut self, names: I) {
        for (name, entry) in names {
            self.set(name, Some(entry));
        }
    }
}

/// The shard of a name. The hash is cheap, because it runs for each request; digits spread similar names.
fn shard(name: &str) -> usize {
    name.bytes().fold(0_usize, |sum, byte| {
        sum.wrapping_mul(31).wrapping_add(byte.into())
    }) % SHARDS
}
