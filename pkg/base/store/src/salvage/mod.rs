//! Salvages a damaged store into a snapshot, without changing it.
//!
//! The result has the last readable version of each object ([`replay`]). If it matches the checksum of the
//! last acknowledged batch, nothing is lost. Otherwise every object that may differ from its acknowledged
//! state is reported, and so is every range of names from which objects may be missing. The report errs on
//! the side of listing too much: a segment that sled has reused is indistinguishable from one that the disk
//! has lost.

mod replay;

use std::collections::BTreeMap;
use std::path::Path;

use bytes::Bytes;

use self::replay::{Replayed, Version};
use crate::commit_marker;
use crate::directory::{self, Access, Format, io};
use crate::error::OpenError;
use crate::key::{self, CollectionSpec};
use crate::keyring::{DecryptError, Keyring};
use crate::layout::{Head, KEY_HEAD, RecordKey, Totals, last_change_key, object_key};
use crate::log::{LogFiles, Lsn, Record};
use crate::snapshot::{self, Contents, Object};
use crate::value::Entry;
use crate::verified::{Verified, decrypt};

#[derive(Debug)]
#[non_exhaustive]
pub struct Salvaged {
    /// The parts of a file for [`restore`](crate::restore()).
    pub snapshot: Vec<Bytes>,
    pub contents: Contents,
    /// Empty if the snapshot has exactly the acknowledged state.
    pub findings: Vec<Finding>,
    /// How many objects the store had after its last acknowledged write, and how many were found. `None` if
    /// that write is unreadable or unknown.
    pub expected_and_found: Option<(u64, u64)>,
}

/// A possible difference between the snapshot and the acknowledged state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Finding {
    pub collection: String,
    pub problem: Problem,
}

/// What may be wrong with an object or a range. Paths are `NAMESPACE/NAME`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Problem {
    /// The object is not in the snapshot.
    Unusable { path: String, why: String },
    /// Objects from the path `from` to before `to` may be missing. `None` is no limit.
    Incomplete {
        from: Option<String>,
        to: Option<String>,
    },
    /// The object is in the snapshot, but may have been changed or deleted after this revision.
    Unconfirmed { path: String, revision: u64 },
    /// A flipped bit in or next to the object was corrected.
    Corrected { path: String },
}

/// Reads what remains of the store in a directory. `validate` returns the problem of an invalid object, such
/// as a name that differs from its path.
pub fn salvage(
    dir: &Path,
    specs: &[CollectionSpec],
    keyring: Option<&Keyring>,
    validate: impl Fn(&str, &str, &Entry) -> Result<(), String>,
) -> Result<Salvaged, OpenError> {
    let _lock = directory::lock_for_reading(dir)?;
    let checker = Checker {
        specs,
        keyring,
        validate: &validate,
    };
    let replayed = read(dir, &|key, record| checker.is_plausible(key, record))?;

    let mut findings = Vec::new();
    for spec in specs.iter().filter(|spec| !spec.volatile) {
        for problem in replayed.incomplete(&spec.name) {
            findings.push(Finding {
                collection: spec.name.clone(),
                problem,
            });
        }
    }

    let mut objects = Vec::new();
    for (key, version) in &replayed.versions {
        let Some(RecordKey::Object { collection, path }) = RecordKey::parse(key) else {
            continue;
        };
        let defect = match checker.spec(collection) {
            Some(spec) if spec.volatile => continue,
            Some(_) => checker.defect(collection, path, &version.record),
            None => None,
        };

        if defect.is_none() {
            objects.push(Object::new(collection, path, &version.record));
        }
        if let Some(problem) = replayed.problem(collection, path, version, defect) {
            findings.push(Finding {
                collection: collection.to_string(),
                problem,
            });
        }
    }

    let (snapshot, contents) = snapshot::from_objects(dir, replayed.revision(), objects)?;
    Ok(Salvaged {
        snapshot,
        contents,
        findings,
        expected_and_found: replayed
            .last_head()
            .map(|head| (head.count, replayed.totals().count)),
    })
}

/// The caller's validation of an object, by its collection and path.
type Validator<'a> = &'a dyn Fn(&str, &str, &Entry) -> Result<(), String>;

/// Validates the records that the replay finds.
struct Checker<'a> {
    specs: &'a [CollectionSpec],
    keyring: Option<&'a Keyring>,
    validate: Validator<'a>,
}

impl Checker<'_> {
    fn spec(&self, collection: &str) -> Option<&CollectionSpec> {
        self.specs.iter().find(|spec| spec.name == collection)
    }

    /// Why an object is unusable, if it is.
    fn defect(&self, collection: &str, path: &str, record: &Record) -> Option<String> {
        match decrypt(self.keyring, collection, path, record) {
            Ok(entry) => (self.validate)(collection, path, &entry).err(),
            Err(DecryptError::Unknown(id)) => {
                Some(format!("its encryption key (fingerprint {id}) is missing"))
            }
            Err(DecryptError::Broken) => Some("it cannot be decrypted".to_string()),
        }
    }

    /// Whether a record can be the value of a key.
    fn is_plausible(&self, key: &[u8], record: &Record) -> bool {
        match RecordKey::parse(key) {
            Some(RecordKey::Object { collection, path }) => {
                self.spec(collection).is_some()
                    && key::object_path(path).is_some()
                    && self.defect(collection, path, record).is_none()
            }
            Some(RecordKey::LastChange { collection }) => self.spec(collection).is_some(),
            Some(RecordKey::Limit | RecordKey::Head) => true,
            None => false,
        }
    }
}

/// The highest revision that is readable in a store, which the caller has locked.
pub(crate) fn last_revision(dir: &Path) -> Option<u64> {
    let replayed = read(dir, &|key, _| is_metadata(key)).ok()?;
    Some(replayed.revision())
}

fn is_metadata(key: &[u8]) -> bool {
    matches!(RecordKey::parse(key), Some(RecordKey::Limit | RecordKey::Head))
}

fn read(dir: &Path, is_plausible: replay::PlausibilityCheck<'_>) -> Result<Replayed, OpenError> {
    directory::drop_cache(dir, Access::Read)?;
    let acknowledged = commit_marker::acknowledged(dir).ok().flatten();
    if acknowledged.is_some()
        && let Ok(verified) = Verified::read(dir, Format::Complete)
    {
        let versions = verified
            .records
            .into_iter()
            .map(|(key, record)| (key, Version::verified(record)))
            .collect();
        return Ok(Replayed {
            versions,
            uncertain_ranges: BTreeMap::new(),
            has_last_batch: true,
        });
    }

    let files = LogFiles::open(dir).map_err(|source| io(dir, source))?;
    let mut replayed = replay::replay(&files, acknowledged, is_plausible);
    let totals = replayed.totals();

    if let Some(head) = replayed.last_head()
        && head.count == totals.count
        && head.checksum == Some(totals.checksum)
    {
        replayed.uncertain_ranges.clear();
        for version in replayed.versions.values_mut() {
            version.is_guessed = false;
        }
    } else if !replayed.has_uncertain_range() {
        replayed.uncertain_ranges = [(Vec::new(), Some(0))].into();
    }

    Ok(replayed)
}

impl Replayed {
    fn totals(&self) -> Totals {
        Totals::of(self.versions.iter().map(|(key, version)| (key, &version.record)))
    }

    fn last_head(&self) -> Option<Head> {
        if !self.has_last_batch {
            return None;
        }
        Some(Head::decode(&self.versions.get(KEY_HEAD)?.record))
    }

    fn revision(&self) -> u64 {
        self.versions
            .iter()
            .filter(|(key, _)| *key != KEY_HEAD)
            .map(|(_, version)| version.record.number)
            .max()
            .unwrap_or(0)
    }

    fn has_uncertain_range(&self) -> bool {
        self.uncertain_ranges.values().any(Option::is_some)
    }

    /// The LSN from which changes of a key may be missing.
    fn uncertain_since(&self, key: &[u8]) -> Option<Lsn> {
        let (_, since) = self.uncertain_ranges.range(..=key.to_vec()).next_back()?;
        *since
    }

    /// Whether a collection may have changed from this LSN on.
    fn may_have_changed(&self, collection: &str, since: Lsn) -> bool {
        let key = last_change_key(collection);
        let last_change = self.versions.get(&key);
        self.uncertain_since(&key).is_some()
            || last_change.is_some_and(|change| change.written_before > since)
    }

    fn problem(
        &self,
        collection: &str,
        path: &str,
        version: &Version,
        defect: Option<String>,
    ) -> Option<Problem> {
        let uncertain_since = self.uncertain_since(&object_key(collection, path));
        let is_uncertain = uncertain_since.is_some_and(|since| self.may_have_changed(collection, since));
        let path = path.to_string();

        if let Some(why) = defect {
            Some(Problem::Unusable { path, why })
        } else if is_uncertain || version.is_guessed {
            let revision = version.record.number;
            Some(Problem::Unconfirmed { path, revision })
        } else if version.is_corrected {
            Some(Problem::Corrected { path })
        } else {
            None
        }
    }

    /// The ranges of a collection from which objects may be missing.
    fn incomplete(&self, collection: &str) -> Vec<Problem> {
        let prefix = object_key(collection, "");
        let bounds = self
            .uncertain_ranges
            .range(prefix.clone()..)
            .map_while(|(key, uncertain_since)| {
                let path = key.strip_prefix(&prefix[..])?;
                Some((Some(String::from_utf8_lossy(path).into_owned()), *uncertain_since))
            });

        let mut problems = Vec::new();
        let mut open = None;
        for (path, uncertain_since) in std::iter::once((None, self.uncertain_since(&prefix))).chain(bounds) {
            if uncertain_since.is_some_and(|since| self.may_have_changed(collection, since)) {
                open.get_or_insert(path);
            } else if let Some(from) = open.take() {
                problems.push(Problem::Incomplete { from, to: path });
            }
        }

        if let Some(from) = open {
            problems.push(Problem::Incomplete { from, to: None });
        }
        problems
    }
}
