//! Decides which archives to import, and which images to unpin.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::ImageName;
use super::store::ImageList;

/// Identifies the content of a file without reading it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Fingerprint {
    pub(super) size: u64,
    /// The inode's change time in seconds and nanoseconds, which `cp -p` and rsync cannot preserve.
    pub(super) changed: (i64, i64),
}

/// The archives in the folder, by file name.
pub(super) type Folder = BTreeMap<String, Fingerprint>;

/// The archives that were imported. It is stored, so that a restarted agent does not import them again, and
/// unpins the images of files that were removed meanwhile.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Record {
    pub(super) archives: BTreeMap<String, ImportedArchive>,
    /// The images that svcnet pinned for an archive. Images that were pinned by others are never unpinned.
    pub(super) pinned: BTreeSet<ImageName>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ImportedArchive {
    #[serde(rename = "stamp")]
    pub(super) fingerprint: Fingerprint,
    pub(super) images: BTreeSet<ImageName>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Operation {
    /// Drops the record of a file that is gone.
    RemoveRecord(String),
    Unpin(ImageName),
    Import(String, Fingerprint),
}

/// Plans the next step. An image that a changed archive no longer has is unpinned by the following plan.
pub(super) fn plan(folder: &Folder, record: &Record, image_list: &ImageList) -> Vec<Operation> {
    let mut operations = Vec::new();
    let mut desired = BTreeSet::new();
    for (file, imported) in &record.archives {
        if folder.contains_key(file) {
            desired.extend(&imported.images);
        } else {
            operations.push(Operation::RemoveRecord(file.clone()));
        }
    }

    for (file, fingerprint) in folder {
        let is_current = record.archives.get(file).is_some_and(|imported| {
            imported.fingerprint == *fingerprint
                && imported.images.iter().all(|image| image_list.contains_key(image))
        });
        if !is_current {
            operations.push(Operation::Import(file.clone(), *fingerprint));
        }
    }

    // Unpinning comes first, because a renamed archive pins the same images again.
    record
        .pinned
        .iter()
        .filter(|image| !desired.contains(image))
        .cloned()
        .map(Operation::Unpin)
        .chain(operations)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::super::store::PinState;
    use super::*;

    #[test]
    fn archives_are_imported_when_they_change_or_lose_an_image_and_unpinned_when_they_go() {
        let fingerprint = Fingerprint {
            size: 1,
            changed: (2, 3),
        };
        let shared: ImageName = "shared".parse().unwrap();
        let own: ImageName = "own".parse().unwrap();

        let mut folder = Folder::from([
            ("a.tar".to_string(), fingerprint),
            ("b.tar".to_string(), fingerprint),
        ]);
        let mut image_list = ImageList::from([
            (shared.clone(), PinState::Pinned),
            (own.clone(), PinState::Pinned),
        ]);
        let mut record = Record::default();

        assert_eq!(plan(&folder, &record, &image_list).len(), 2);

        record.pinned = [shared.clone(), own.clone()].into();
        let a = ImportedArchive {
            fingerprint,
            images: [shared.clone()].into(),
        };
        let b = ImportedArchive {
            fingerprint,
            images: record.pinned.clone(),
        };
        record.archives.insert("a.tar".to_string(), a);
        record.archives.insert("b.tar".to_string(), b);
        assert_eq!(plan(&folder, &record, &image_list), []);

        image_list.remove(&own);
        assert_eq!(
            plan(&folder, &record, &image_list),
            [Operation::Import("b.tar".to_string(), fingerprint)]
        );

        let changed = Fingerprint {
            size: 9,
            ..fingerprint
        };
        folder = Folder::from([("a.tar".to_string(), changed)]);
        let expected = [
            Operation::Unpin(own),
            Operation::RemoveRecord("b.tar".to_string()),
            Operation::Import("a.tar".to_string(), changed),
        ];
        assert_eq!(plan(&folder, &record, &image_list), expected);
    }
}
