//! Retires the records of deleted files, so that a later file of the same name does not delete their objects.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use tokio::time::Instant;

use crate::cluster::{Cluster, Error};
use crate::files::{DELETION_DELAY, Files};
use crate::folder::Scan;

#[derive(Debug, Default)]
pub(crate) struct AbsenceTracker {
    /// The files that may have a record, with the time at which to retire it if they are absent.
    deadlines: BTreeMap<String, Option<Instant>>,
    /// Whether the records have been listed. The list reveals files that were deleted before the server
    /// started.
    has_listed: bool,
    /// Whether that listing has added files since the last scan.
    needs_scan: bool,
}

impl AbsenceTracker {
    pub(crate) fn update(&mut self, scan: &Scan, now: Instant) {
        self.needs_scan = false;
        for name in scan.files.keys() {
            self.deadlines.entry(name.clone()).or_default();
        }

        for (name, deadline) in &mut self.deadlines {
            let is_present = scan.files.contains_key(name);
            if !is_present && scan.is_absent(name) {
                deadline.get_or_insert(now + DELETION_DELAY);
            } else if !is_present || deadline.is_some_and(|time| now < time) {
                // A file that returns after its deadline is a new one, so that deadline stays.
                *deadline = None;
            }
        }
    }

    pub(crate) fn is_waiting(&self) -> bool {
        self.needs_scan || self.deadlines.values().any(Option::is_some)
    }

    pub(crate) fn overdue(&self, now: Instant) -> Vec<String> {
        self.deadlines
            .iter()
            .filter(|(_, deadline)| deadline.is_some_and(|time| time <= now))
            .map(|(name, _)| name.clone())
            .collect()
    }

    /// Must succeed before files are applied. `scanned_at` is the time of the last scan.
    pub(crate) async fn retire(
        &mut self,
        cluster: &Cluster,
        server: &str,
        files: &Files,
        scanned_at: Instant,
    ) -> Result<(), Error> {
        if !self.has_listed {
            for name in cluster.files_of(server).await? {
                if let Entry::Vacant(entry) = self.deadlines.entry(name) {
                    entry.insert(None);
                    self.needs_scan = true;
                }
            }
            self.has_listed = true;
        }

        for name in self.overdue(scanned_at) {
            match cluster.retire(&name, server).await {
                // An invalid record deletes nothing.
                Ok(()) | Err(Error::InvalidRecord(_)) => {}
                Err(error) => return Err(error),
            }
            if files.contains_file(&name) {
                self.deadlines.insert(name, None);
            } else {
                self.deadlines.remove(&name);
            }
        }

        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::folder::Content;

    fn scan(names: &[&str]) -> Scan {
        let files = names.iter().map(|name| (name.to_string(), Content::Unchanged));
        Scan {
            files: files.collect(),
            ..Scan::default()
        }
    }

    /// The files to retire after three scans: one with the file, and two that are the delay apart.
    fn overdue(first: &Scan, second: &Scan) -> Vec<String> {
        let now = Instant::now();
        let mut absences = AbsenceTracker::default();
        absences.update(&scan(&["sub/a.yaml"]), now);

        absences.update(first, now);
        assert!(absences.overdue(now).is_empty());

        absences.update(second, now + DELETION_DELAY);
        absences.overdue(now + DELETION_DELAY)
    }

    #[test]
    fn only_a_lasting_and_certain_absence_retires_a_record() {
        assert_eq!(overdue(&scan(&[]), &scan(&[])), ["sub/a.yaml"]);
        assert_eq!(overdue(&scan(&[]), &scan(&["sub/a.yaml"])), ["sub/a.yaml"]);
        assert!(overdue(&scan(&["sub/a.yaml"]), &scan(&[])).is_empty());

        let missing = Scan {
            is_missing: true,
            ..Scan::default()
        };
        // Folders are listed only if they are unreadable.
        for unknown in [missing, scan(&[""]), scan(&["sub"])] {
            assert!(overdue(&scan(&[]), &unknown).is_empty());
        }
    }
}
