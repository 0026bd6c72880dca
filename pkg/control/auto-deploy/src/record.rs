//! The record that the cluster stores for a file: its objects, and the version that each server has seen.
//!
//! Each server has a folder of its own. A server makes its version of a file the current one only when that
//! file has changed on its own disk, so the latest edit wins, and restarts do not alternate between versions.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::manifest::{Checksum, Identity, ObjectRef};

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Record {
    /// The version that is applied.
    current: Checksum,
    /// The last version on each server.
    servers: BTreeMap<String, Checksum>,
    /// The objects of the current version, and those of earlier ones that are not deleted yet.
    objects: BTreeSet<ObjectRef>,
}

/// Another server has applied a different version, and the file has not changed on this server since. It
/// holds that server's name, or `None` if no server has that version.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct SupersededBy(pub(crate) Option<String>);

impl Record {
    /// The record to store when `server` finds the file. The first version on an additional server is not an
    /// edit and may be older than the current one, so it is recorded but does not become current.
    pub(crate) fn with_server(&self, server: &str, version: &Checksum) -> Self {
        if self.has_current() && !self.has_server(server) {
            return self.with_old_version(server, version);
        }
        self.clone()
    }

    /// The record to store when the version on `server` is not an edit.
    pub(crate) fn with_old_version(&self, server: &str, version: &Checksum) -> Self {
        let mut record = self.clone();
        if self.current != *version {
            record.servers.insert(server.to_string(), version.clone());
        }
        record
    }

    /// Whether a version of the file has been applied.
    pub(crate) fn has_current(&self) -> bool {
        self.current != Checksum::default()
    }

    /// The record after the file has been deleted on `server`; `None` if no server has it.
    pub(crate) fn without_server(&self, server: &str) -> Option<Self> {
        let mut record = self.clone();
        record.servers.remove(server);
        if record.servers.is_empty() {
            return None;
        }
        Some(record)
    }

    pub(crate) fn has_server(&self, server: &str) -> bool {
        self.servers.contains_key(server)
    }

    /// The record to store before `server` applies its version of the file. It lists the objects before they
    /// exist, so that a crash does not lose track of any.
    pub(crate) fn with_version(
        &self,
        server: &str,
        version: &Checksum,
        objects: &[ObjectRef],
    ) -> Result<Self, SupersededBy> {
        if self.current != *version && self.servers.get(server) == Some(version) {
            let other = self.servers.iter().find(|(_, seen)| **seen == self.current);
            return Err(SupersededBy(other.map(|(name, _)| name.clone())));
        }

        let mut record = self.clone();
        record.current = version.clone();
        record.servers.insert(server.to_string(), version.clone());
        record.objects = self.removed_objects(objects).chain(objects).cloned().collect();
        Ok(record)
    }

    /// The objects of earlier versions that are not among `objects`.
    pub(crate) fn removed_objects<'a>(
        &'a self,
        objects: &'a [ObjectRef],
    ) -> impl Iterator<Item = &'a ObjectRef> {
        let kept: BTreeSet<Identity<'_>> = objects.iter().map(ObjectRef::identity).collect();
        self.objects
            .iter()
            .filter(move |object| !kept.contains(&object.identity()))
    }

    pub(crate) fn forget(&mut self, object: &ObjectRef) {
        self.objects.remove(object);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn object(api_version: &str, name: &str) -> ObjectRef {
        ObjectRef {
            api_version: api_version.to_string(),
            kind: "Widget".to_string(),
            namespace: None,
            name: name.to_string(),
        }
    }

    #[test]
    fn the_latest_edit_wins_among_servers() {
        let old = Checksum::of(b"1");
        let new = Checksum::of(b"2");
        let newest = Checksum::of(b"3");

        let record = Record::default().with_version("s1", &old, &[]).unwrap();
        let record = record.with_version("s2", &old, &[]).unwrap();
        let record = record.with_version("s2", &new, &[]).unwrap();

        // Restarts change nothing.
        assert_eq!(
            record.with_version("s1", &old, &[]),
            Err(SupersededBy(Some("s2".into())))
        );
        assert_eq!(record.with_version("s2", &new, &[]).as_ref(), Ok(&record));

        assert_eq!(record.with_version("s2", &old, &[]).unwrap().current, old);
        assert_eq!(record.with_version("s1", &newest, &[]).unwrap().current, newest);
    }

    #[test]
    fn an_object_in_another_version_is_not_removed() {
        let before = [object("a.io/v1beta1", "kept"), object("a.io/v1beta1", "removed")];
        let after = [ObjectRef {
            namespace: Some("default".to_string()),
            ..object("a.io/v1", "kept")
        }];

        let record = Record::default()
            .with_version("s1", &Checksum::of(b"1"), &before)
            .unwrap();
        let record = record.with_version("s1", &Checksum::of(b"2"), &after).unwrap();

        assert_eq!(Vec::from_iter(record.removed_objects(&after)), [&before[1]]);
        assert_eq!(record.objects.len(), 2);
    }

    #[test]
    fn a_further_server_wins_only_after_an_edit() {
        let old = Checksum::of(b"1");
        let new = Checksum::of(b"2");
        let newest = Checksum::of(b"3");

        let record = Record::default()
            .with_server("s1", &new)
            .with_version("s1", &new, &[])
            .unwrap();
        assert!(
            record
                .with_server("s2", &new)
                .with_version("s2", &new, &[])
                .is_ok()
        );

        let record = record.with_server("s2", &old);
        assert_eq!(
            record.with_version("s2", &old, &[]),
            Err(SupersededBy(Some("s1".into())))
        );
        let edited = record.with_server("s2", &newest).with_version("s2", &newest, &[]);
        assert_eq!(edited.unwrap().current, newest);
    }

    #[test]
    fn an_old_version_changes_nothing_until_it_is_edited() {
        let old = Checksum::of(b"1");
        let new = Checksum::of(b"2");
        let applied = Record::default().with_version("s1", &new, &[]).unwrap();

        // The default record is that of a file that was deleted since.
        for record in [applied, Record::default()] {
            let record = record.with_old_version("s1", &old);
            assert_eq!(record.with_version("s1", &old, &[]), Err(SupersededBy(None)));
            assert!(
                record
                    .with_server("s2", &new)
                    .with_version("s2", &new, &[])
                    .is_ok()
            );

            let record = record.with_version("s1", &new, &[]).unwrap();
            assert_eq!(record.with_version("s1", &old, &[]).unwrap().current, old);
        }
    }

    #[test]
    fn a_record_ends_with_its_last_server() {
        let version = Checksum::of(b"1");
        let record = Record::default().with_version("s1", &version, &[]).unwrap();
        let record = record.with_version("s2", &version, &[]).unwrap();

        assert_eq!(record.without_server("s1").unwrap().without_server("s2"), None);
    }
}
