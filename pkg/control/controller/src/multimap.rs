//! Sets grouped by key, without empty ones.

use std::collections::{BTreeMap, BTreeSet};

/// Removes a member from its group, and the group with its last member.
pub(crate) fn remove_member<K: Ord, M: Ord>(groups: &mut BTreeMap<K, BTreeSet<M>>, group: &K, member: &M) {
    if let Some(members) = groups.get_mut(group) {
        members.remove(member);
        if members.is_empty() {
            groups.remove(group);
        }
    }
}
