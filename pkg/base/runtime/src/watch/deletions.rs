//! Recently deleted objects. The response to a write may arrive after the watch has reported the object's
//! deletion, and must not restore it.

use std::collections::VecDeque;
use std::hash::{BuildHasher as _, RandomState};

/// The number of deletions to remember.
const DELETIONS_MAX: usize = 512;

/// The uids of the objects that were deleted last.
#[derive(Debug, Default)]
pub struct RecentDeletions {
    /// Oldest first. Separately allocated uids would keep pages all over the heap resident.
    hashes: VecDeque<u64>,
    hasher: RandomState,
}

impl RecentDeletions {
    pub fn insert(&mut self, uid: &str) {
        if self.hashes.len() == DELETIONS_MAX {
            self.hashes.pop_front();
        }
        self.hashes.push_back(self.hasher.hash_one(uid));
    }

    pub fn contains(&self, uid: &str) -> bool {
        self.hashes.contains(&self.hasher.hash_one(uid))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_deletion_is_forgotten() {
        let mut deletions = RecentDeletions::default();
        for uid in 0..=DELETIONS_MAX {
            deletions.insert(&uid.to_string());
        }

        assert!(!deletions.contains("0"));
        assert!(deletions.contains("1"));
        assert!(deletions.contains("512"));
        assert!(!deletions.contains("513"));
    }
}
