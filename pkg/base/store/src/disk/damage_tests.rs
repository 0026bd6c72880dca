//! Seeded random histories and damage, compared with a model and with sled itself. `SVCNET_STORE_SEEDS` sets
//! the number of histories.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::{fmt, fs};

use super::tests::copy;
use super::*;
use crate::salvage::{Problem, Salvaged, salvage};
use crate::snapshot;

const COLLECTIONS: [&str; 3] = ["configmaps", "pods", "services"];
const DAMAGES_PER_HISTORY: u64 = 24;

/// Objects by collection and path.
type Model = BTreeMap<(String, String), Entry>;

/// A random number generator (splitmix64).
struct Random(u64);

impl Random {
    fn below(&mut self, limit: usize) -> usize {
        let Self(state) = self;
        *state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (*state ^ (*state >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        usize::try_from((mixed ^ (mixed >> 31)) % limit as u64).unwrap()
    }
}

/// A store, and what it should contain.
struct History {
    disk: Disk,
    model: Model,
    revision: u64,
}

fn spec(name: &str) -> CollectionSpec {
    CollectionSpec {
        name: name.to_string(),
        ..CollectionSpec::default()
    }
}

fn specs() -> Vec<CollectionSpec> {
    COLLECTIONS.map(spec).into()
}

/// As in the API, an object contains its name.
fn validate_name(_: &str, path: &str, entry: &Entry) -> Result<(), String> {
    let is_named = entry.value.starts_with(format!("{path} ").as_bytes());
    if !is_named {
        return Err("another name".to_string());
    }
    Ok(())
}

fn open(dir: &Path) -> Result<(Disk, Model), OpenError> {
    let (disk, loaded) = Disk::open(dir, &specs(), None)?;
    let mut model = Model::new();
    for (name, entries) in COLLECTIONS.iter().zip(loaded.entries) {
        for (path, entry) in entries {
            model.insert((name.to_string(), path.to_string()), entry);
        }
    }
    Ok((disk, model))
}

fn stored_objects(dir: &Path) -> Model {
    let (_, model) = open(dir).unwrap();
    model
}

/// The objects according to sled.
fn objects_in_sled(disk: &Disk) -> Model {
    let mut model = Model::new();
    for item in disk.log.db.iter() {
        let (key, value) = item.unwrap();
        if let Some(layout::RecordKey::Object { collection, path }) = layout::RecordKey::parse(&key) {
            let Record { number, payload } = Record::decode(&value).unwrap();
            let entry = Entry {
                revision: number,
                value: payload,
            };
            model.insert((collection.to_string(), path.to_string()), entry);
        }
    }
    model
}

impl History {
    fn new(dir: &Path) -> Self {
        let (disk, model) = open(dir).unwrap();
        let revision = model.values().map(|entry| entry.revision).max().unwrap_or(0) + 1000;
        let mut history = Self {
            disk,
            model,
            revision,
        };

        let mut batch = Batch::default();
        batch.set_revision_limit(revision + REVISION_BLOCK);
        history.disk.write(batch).unwrap();
        history.disk.mark_complete(dir).unwrap();
        history
    }

    /// Writes batches of which `delete_percent` percent are deletions, so that pages are split and merged.
    fn write(&mut self, random: &mut Random, batches: usize, delete_percent: usize) {
        for _ in 0..batches {
            let mut batch = Batch::default();
            for _ in 0..=random.below(12) {
                let collection = COLLECTIONS[random.below(3)];
                let path = format!("ns{}/object-{}", random.below(3), random.below(30));
                let key = (collection.to_string(), path.clone());
                let before = self.model.remove(&key).map(|entry| entry.revision);
                self.revision += 1;

                if random.below(100) < delete_percent {
                    if let Some(before) = before {
                        batch.delete(collection, &path, self.revision, before);
                    }
                    continue;
                }

                let size = if random.below(120) == 0 {
                    140_000
                } else {
                    random.below(1500)
                };
                let value = Bytes::from(format!("{path} {} {}", self.revision, "x".repeat(size)));
                batch.put(collection, &path, self.revision, value.clone(), before);
                let revision = self.revision;
                self.model.insert(key, Entry { revision, value });
            }

            self.disk.write(batch).unwrap();
        }
    }

    fn start_compaction(&mut self) {
        let objects = specs().into_iter().map(|spec| {
            let entries = self.model.iter().filter(|((name, _), _)| *name == spec.name);
            let entries = entries.map(|((_, path), entry)| (path[..].into(), entry.clone()));
            let entries = entries.collect();
            (spec, entries)
        });
        self.disk.compaction = Some(self.disk.start_compaction(objects.collect()).unwrap());
    }
}

/// Writes a store with restarts, and for odd seeds a compaction. Returns its content.
fn random_store(dir: &Path, seed: u64) -> Model {
    let mut random = Random(seed);
    let mut model = Model::new();
    for delete_percent in [10, 85, 20] {
        let mut history = History::new(dir);
        assert_eq!(history.model, model, "seed {seed}");
        history.write(&mut random, 60, delete_percent);

        if seed % 2 == 1 && delete_percent == 85 {
            history.start_compaction();
            history.write(&mut random, 10, 30);
            let compaction = history.disk.compaction.take().unwrap();
            history.disk.finish_compaction(compaction).unwrap();
            assert!(history.disk.compaction_failed.is_none());
            history.write(&mut random, 20, delete_percent);
        }

        assert_eq!(objects_in_sled(&history.disk), history.model, "seed {seed}");
        model = history.model;
    }
    model
}

fn files(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut found = BTreeMap::new();
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            found.append(&mut files(&path));
        } else {
            found.insert(path.clone(), fs::read(path).unwrap());
        }
    }
    found
}

struct Damage {
    path: PathBuf,
    description: String,
}

impl fmt::Display for Damage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.path.display(), self.description)
    }
}

/// Damages one file, most often the log.
fn damage(dir: &Path, random: &mut Random) -> Damage {
    let mut files = files(dir);
    let path = match random.below(3) {
        0 => files.keys().nth(random.below(files.len())).unwrap().clone(),
        _ => dir.join(LOG_FILE),
    };

    let mut bytes = files.remove(&path).unwrap_or_default();
    let mut at = random.below(bytes.len() + 1);

    let description = match random.below(8) {
        _ if at == bytes.len() => "unchanged",
        0 if !path.ends_with(LOG_FILE) || random.below(8) == 0 => {
            fs::remove_file(&path).unwrap();
            let description = "removed".to_string();
            return Damage { path, description };
        }

        // A lower number is valid: it is what a power failure leaves.
        _ if path.ends_with("TIP") => {
            bytes.clear();
            "emptied"
        }

        1 => {
            bytes.truncate(at);
            "truncated"
        }
        2..=4 => {
            at -= at % 512;
            let len = [512, 4096, 65_536, 600_000][random.below(4)];
            let end = bytes.len().min(at + len);
            bytes[at..end].fill(0);
            "zeroed"
        }
        5 => {
            bytes[at] ^= 0x55;
            "byte changed"
        }
        _ => {
            bytes[at] ^= 1 << random.below(8);
            "bit flipped"
        }
    };

    fs::write(&path, bytes).unwrap();
    let description = format!("{description} at {at}");
    Damage { path, description }
}

/// Restores a salvaged snapshot, and returns the content of the new store.
fn restore_salvaged(salvaged: &Salvaged, dir: &Path) -> Model {
    let file = dir.join("salvaged");
    let store = dir.join("restored");
    _ = fs::remove_dir_all(&store);
    fs::write(&file, salvaged.snapshot.concat()).unwrap();
    crate::restore(&file, &store, &specs(), false).unwrap();

    let (disk, model) = open(&store).unwrap();
    assert_eq!(objects_in_sled(&disk), model);

    model
}

/// Every difference from the model must be among the findings.
fn assert_differences_are_reported(salvaged: &Salvaged, found: &Model, model: &Model, case: &str) {
    for key @ (collection, path) in found.keys().chain(model.keys()) {
        let mut findings = salvaged.findings.iter().filter(|f| f.collection == *collection);
        let is_reported = findings.any(|finding| match &finding.problem {
            Problem::Unconfirmed { path: listed, .. } => listed == path,
            Problem::Incomplete { from, to } if !found.contains_key(key) => {
                from.as_ref().is_none_or(|from| from <= path) && to.as_ref().is_none_or(|to| path < to)
            }
            _ => false,
        });
        assert!(found.get(key) == model.get(key) || is_reported, "{case}: {key:?}");
    }
}

/// Replaces the log with a damaged one, which must not open, and salvages the store.
fn salvage_log(store: &Path, log: &[u8]) -> Salvaged {
    fs::write(store.join(LOG_FILE), log).unwrap();
    assert!(open(store).is_err());

    salvage(store, &specs(), None, validate_name).unwrap()
}

fn pod_path(number: u64) -> String {
    format!("default/{number}")
}

#[test]
fn random_damage_is_never_made_worse_and_salvage_reports_every_difference() {
    let seeds = std::env::var("SVCNET_STORE_SEEDS").map_or(2, |seeds| seeds.parse().unwrap());
    let mut accepted = 0;
    let mut lossy = 0;
    for seed in 0..seeds {
        let dir = tempfile::tempdir().unwrap();
        let intact = dir.path().join("intact");
        let image = dir.path().join("image");
        let model = random_store(&intact, seed);
        let mut random = Random(seed);

        for _ in 0..DAMAGES_PER_HISTORY {
            _ = fs::remove_dir_all(&image);
            copy(&intact, &image);
            let damages: Vec<_> = (0..=random.below(2))
                .map(|_| damage(&image, &mut random))
                .collect();
            let descriptions: Vec<String> = damages.iter().map(Damage::to_string).collect();
            let case = format!("seed {seed}, {descriptions:?}");

            let before = files(&image);
            if !image.join("FORMAT").exists() && !image.join(LOG_FILE).exists() {
                // There is no store left to salvage.
                let checked = snapshot::check(&image, &specs(), None, validate_name);
                assert!(checked.is_err(), "{case}");
                assert!(files(&image) == before, "{case}");
                continue;
            }

            let is_intact = snapshot::check(&image, &specs(), None, validate_name).is_ok();
            assert_eq!(
                snapshot::snapshot_stopped(&image, &specs()).is_ok(),
                is_intact,
                "{case}"
            );

            let salvaged = salvage(&image, &specs(), None, validate_name).unwrap();
            let found = restore_salvaged(&salvaged, dir.path());
            assert_differences_are_reported(&salvaged, &found, &model, &case);
            lossy += usize::from(found != model);

            if is_intact {
                assert!(files(&image) == before, "{case}");
                let (disk, loaded) = open(&image).unwrap_or_else(|error| panic!("{case}: {error}"));
                assert!(objects_in_sled(&disk) == loaded, "{case}");

                // Without the marker, a shorter log is accepted.
                let is_marker_damaged = damages.iter().any(|damage| damage.path.ends_with("TIP"));
                assert!(loaded == model || is_marker_damaged, "{case}");
                accepted += 1;
            } else {
                let error = open(&image).err().unwrap_or_else(|| panic!("{case} opens"));
                let is_format = matches!(error, OpenError::Format { .. });
                assert!(
                    is_format || error.to_string().contains("svcnet store salvage"),
                    "{case}: {error}"
                );
                assert!(files(&image) == before, "{case}");
            }
        }
    }

    assert!(accepted > 0);
    assert!(lossy > 0);
}

#[test]
fn damage_early_in_the_log_loses_little() {
    let dir = tempfile::tempdir().unwrap();
    let store = dir.path().join("store");
    let mut history = History::new(&store);
    let mut batch = Batch::default();
    let value = Bytes::from("default/early EARLY");
    batch.put("configmaps", "default/early", 1, value.clone(), None);
    history.disk.write(batch).unwrap();
    history.write(&mut Random(1), 40, 20);

    let mut model = history.model;
    drop(history.disk);
    let key = ("configmaps".to_string(), "default/early".to_string());
    model.insert(key, Entry { revision: 1, value });

    let mut log = fs::read(store.join(LOG_FILE)).unwrap();
    let copies: Vec<_> = (0..log.len())
        .filter(|at| log[*at..].starts_with(b"EARLY"))
        .collect();

    // One bit in each copy of the object is corrected.
    for at in &copies {
        log[*at] ^= 1;
    }
    let salvaged = salvage_log(&store, &log);
    assert_eq!(restore_salvaged(&salvaged, dir.path()), model);

    let mut problems = salvaged.findings.iter().map(|finding| &finding.problem);
    assert!(problems.all(|problem| matches!(problem, Problem::Corrected { .. })));

    // A lost message whose page was written again later costs nothing.
    for at in &copies {
        log[*at] ^= 1;
    }
    log[copies[0]..][..5].fill(0);
    let salvaged = salvage_log(&store, &log);
    assert_eq!(restore_salvaged(&salvaged, dir.path()), model);
    assert_eq!(salvaged.findings, []);

    // A lost block in the middle costs a few pages at most.
    let middle = log.len() / 2;
    log[middle..][..4096].fill(0);
    let salvaged = salvage_log(&store, &log);
    let found = restore_salvaged(&salvaged, dir.path());
    assert_differences_are_reported(&salvaged, &found, &model, "one block");

    let differing = model
        .iter()
        .filter(|(key, entry)| found.get(*key) != Some(*entry));
    assert!(differing.count() < model.len() / 5);
}

#[test]
fn a_crash_at_any_step_of_a_compaction_loses_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let store = dir.path().join("store");
    let image = dir.path().join("image");
    let mut random = Random(7);
    History::new(&store).write(&mut random, 80, 0);

    // The saved page table has more pages than the new log needs.
    let mut history = History::new(&store);
    history.write(&mut random, 50, 80);
    history.start_compaction();
    history.write(&mut random, 10, 30);

    let mut compaction = history.disk.compaction.take().unwrap();
    let mut assert_recovers = |step: &str| {
        _ = fs::remove_dir_all(&image);
        copy(&store, &image);
        let mut recovered = History::new(&image);
        assert!(recovered.model == history.model, "{step}");
        assert!(!image.join(compaction::DIR).exists(), "{step}");

        recovered.write(&mut random, 30, 20);
        assert!(objects_in_sled(&recovered.disk) == recovered.model, "{step}");
        drop(recovered.disk);
        assert!(stored_objects(&image) == recovered.model, "{step}");
    };

    compaction
        .complete(history.disk.totals, history.disk.page_count)
        .unwrap();
    assert_recovers("written");

    compaction.move_blobs().unwrap();
    assert_recovers("blobs moved");

    compaction.replace_log().unwrap();
    assert_recovers("log replaced");
}

#[test]
fn a_restore_leaves_the_replaced_store_unchanged() {
    let dir = tempfile::tempdir().unwrap();
    let store = dir.path().join("store");
    let file = dir.path().join("snapshot");
    History::new(&store).write(&mut Random(3), 40, 0);
    fs::write(
        &file,
        snapshot::snapshot_stopped(&store, &specs()).unwrap().concat(),
    )
    .unwrap();

    let mut log = fs::read(store.join(LOG_FILE)).unwrap();
    log[1000..2000].fill(0);
    fs::write(store.join(LOG_FILE), log).unwrap();

    // Restore twice within a second, so that the names of the replaced stores would collide.
    for _ in 0..2 {
        let before = files(&store);
        let aside = crate::restore(&file, &store, &specs(), true)
            .unwrap()
            .aside
            .unwrap();
        assert!(files(&aside).into_values().eq(before.into_values()));
    }
}

/// The store has more leaves than one index node holds.
#[test]
fn sled_can_change_a_built_tree_of_three_levels() {
    let dir = tempfile::tempdir().unwrap();
    let store = dir.path().join("store");
    let file = dir.path().join("snapshot");

    let objects = (1..=2500).map(|n| snapshot::Object::new("pods", &pod_path(n), &Record::number(n)));
    let (pieces, _) = snapshot::from_objects(&store, 2500, objects.collect()).unwrap();
    fs::write(&file, pieces.concat()).unwrap();
    crate::restore(&file, &store, &specs(), false).unwrap();

    let (mut disk, model) = open(&store).unwrap();
    assert_eq!(model.len(), 2500);
    assert!(objects_in_sled(&disk) == model);

    let mut batch = Batch::default();
    for number in 101..=2500 {
        batch.delete("pods", &pod_path(number), 3000, number);
    }
    disk.write(batch).unwrap();
    drop(disk);
    assert_eq!(stored_objects(&store).len(), 100);
}
