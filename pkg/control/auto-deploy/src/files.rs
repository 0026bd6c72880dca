//! The progress of each file, and the pass that applies and deletes objects.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use svcnet_model::meta;
use tokio::time::Instant;

use crate::cluster::{Cluster, Error, StoredRecord};
use crate::contents::{self, Obstacle};
use crate::folder::{Content, Scan};
use crate::generation::{Age, Origin};
use crate::manifest::{Checksum, Document, Identity, Manifest, ObjectRef, Stage, Truncation};
use crate::problem::Problem;
use crate::record::SupersededBy;

/// How long a file must stay unchanged before objects are deleted. A script may write it in several steps, or
/// move an object to another file.
pub(crate) const DELETION_DELAY: Duration = Duration::from_secs(10);
/// A request that fails this slowly probably waited for a webhook. The remaining objects of its kind would
/// too, and delay all other files.
const SLOW_FAILURE: Duration = Duration::from_secs(5);
/// How long the dependents of deleted objects may keep a Namespace or definition without a warning.
const COLLECTION_GRACE: Duration = Duration::from_secs(60);

/// The files of the folder.
#[derive(Debug, Default)]
pub(crate) struct Files {
    /// The files by their path relative to the folder.
    by_name: BTreeMap<String, File>,
    /// Whether the last scan has found the folder, and read all of it.
    is_complete: bool,
}

#[derive(Debug, Default)]
struct File {
    /// `None` while the content is unknown.
    checksum: Option<Checksum>,
    /// The last checksum that was known.
    last_read: Option<Checksum>,
    /// `Found` again once the cluster has recorded the version.
    origin: Origin,
    /// The content, if it cannot be parsed.
    invalid_text: Option<String>,
    /// The objects of the last version that could be parsed.
    objects: Vec<ObjectRef>,
    /// `None` if nothing remains to be done.
    work: Option<Work>,
    problems: Vec<Problem>,
}

#[derive(Debug)]
struct Work {
    checksum: Checksum,
    /// The documents that are not applied yet.
    pending: Vec<Document>,
    /// The UIDs of the objects that are already applied.
    applied: BTreeSet<String>,
    truncation: Option<Truncation>,
    deletions_after: Instant,
}

/// The objects that probably pass the same webhooks, which usually select kinds and namespaces.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct WebhookScope {
    kind: String,
    namespace: String,
}

impl Files {
    pub(crate) fn checksums(&self) -> BTreeMap<String, Checksum> {
        self.by_name
            .iter()
            .filter_map(|(name, file)| Some((name.clone(), file.checksum.clone()?)))
            .collect()
    }

    /// Updates the files from a scan of the folder. Returns whether any file has new objects to apply.
    pub(crate) fn update(&mut self, scan: Scan, now: Instant) -> bool {
        self.by_name.retain(|name, _| scan.files.contains_key(name));

        let mut has_changed = false;
        for (name, content) in scan.files {
            if matches!(content, Content::Unchanged) {
                continue;
            }

            // The work on the previous version stops, even if the new one is unusable.
            let file = self.by_name.entry(name).or_insert_with(|| File {
                origin: if self.is_complete {
                    Origin::Added
                } else {
                    Origin::Found
                },
                ..File::default()
            });
            *file = File {
                objects: std::mem::take(&mut file.objects),
                last_read: file.last_read.take(),
                origin: file.origin,
                ..File::default()
            };

            match content {
                Content::Unchanged | Content::BeingWritten => {}
                Content::Unreadable(error) => file.problems.push(Problem::Unreadable(error.to_string())),
                Content::Invalid {
                    checksum,
                    text,
                    reason,
                } => {
                    file.invalid_text = Some(text);
                    file.set_checksum(checksum);
                    file.problems.push(Problem::Invalid(reason));
                }
                Content::Changed(checksum, manifest) => {
                    file.start(checksum, manifest, now);
                    has_changed = true;
                }
            }
        }

        self.is_complete = !scan.is_missing && self.by_name.values().all(|file| file.checksum.is_some());
        has_changed
    }

    /// Whether the cluster has recorded the version of every valid file.
    pub(crate) fn are_recorded(&self) -> bool {
        let mut problems = self.by_name.values().flat_map(|file| &file.problems);
        self.is_complete && !problems.any(|problem| matches!(problem, Problem::RecordUnavailable(_)))
    }

    pub(crate) fn contains_file(&self, name: &str) -> bool {
        self.by_name.contains_key(name)
    }

    pub(crate) fn has_work(&self) -> bool {
        self.by_name.values().any(|file| file.work.is_some())
    }

    /// Whether another pass may make progress without a change in the folder.
    pub(crate) fn needs_retry(&self) -> bool {
        self.by_name
            .values()
            .any(|file| file.work.is_some() || file.checksum.is_none())
    }

    pub(crate) fn count(&self) -> usize {
        self.by_name.len()
    }

    /// The number of files that are applied completely.
    pub(crate) fn applied_count(&self) -> usize {
        self.by_name.values().filter(|file| file.is_applied()).count()
    }

    pub(crate) fn problems(&self) -> BTreeMap<&str, Vec<Problem>> {
        let mut all = BTreeMap::new();
        let mut first_files: BTreeMap<Identity<'_>, &str> = BTreeMap::new();
        for (name, file) in &self.by_name {
            let mut problems = file.problems.clone();
            problems.sort_by_key(|problem| !problem.is_retried());

            for object in &file.objects {
                let first = *first_files.entry(object.identity()).or_insert(name);
                // Bundles often repeat their Namespace.
                if first != name.as_str() && object.stage() != Stage::Prerequisite {
                    problems.push(Problem::Duplicate(object.clone(), first.to_string()));
                }
            }

            all.insert(name.as_str(), problems);
        }
        all
    }

    /// Records that no request can be sent.
    pub(crate) fn fail(&mut self, error: &Error) {
        for file in self.by_name.values_mut().filter(|file| file.work.is_some()) {
            file.problems.retain(|problem| !problem.is_retried());
            file.problems.push(Problem::RecordUnavailable(error.clone()));
        }
    }

    /// Applies the pending objects of all files, and then deletes the objects that were removed from them.
    pub(crate) async fn sync(&mut self, cluster: &mut Cluster, server: &str, age: Age) {
        let started = Instant::now();
        let mut records = BTreeMap::new();
        for (name, file) in &mut self.by_name {
            if let Some(record) = file.claim(cluster, name, server, age).await {
                records.insert(name.clone(), record);
            }
        }

        let mut slow_kinds = BTreeMap::new();
        for stage in [Stage::Prerequisite, Stage::Regular, Stage::Webhook] {
            for (name, file) in &mut self.by_name {
                if records.contains_key(name) {
                    file.apply(cluster, stage, &mut slow_kinds).await;
                }
            }
        }

        for (name, record) in records {
            if let Some(mut file) = self.by_name.remove(&name) {
                file.finish(cluster, &name, record, self, started).await;
                self.by_name.insert(name, file);
            }
        }
    }

    fn objects(&self) -> impl Iterator<Item = &ObjectRef> {
        self.by_name.values().flat_map(|file| &file.objects)
    }

    fn contains(&self, object: &ObjectRef) -> bool {
        self.objects().any(|other| other.identity() == object.identity())
    }
}

impl File {
    fn set_checksum(&mut self, checksum: Checksum) {
        if self.last_read.as_ref().is_some_and(|last| *last != checksum) {
            self.origin = Origin::Edited;
        }
        self.last_read = Some(checksum.clone());
        self.checksum = Some(checksum);
    }

    fn start(&mut self, checksum: Checksum, manifest: Manifest, now: Instant) {
        self.objects = manifest
            .documents
            .iter()
            .map(|document| document.object.clone())
            .collect();
        self.set_checksum(checksum.clone());
        self.work = Some(Work {
            checksum,
            pending: manifest.documents,
            applied: BTreeSet::new(),
            truncation: manifest.truncation,
            deletions_after: now + DELETION_DELAY,
        });
    }

    fn is_applied(&self) -> bool {
        self.checksum.is_some() && self.work.is_none() && self.invalid_text.is_none()
    }

    /// Whether an object may have been moved to this file, which cannot be read or parsed.
    fn may_contain(&self, object: &ObjectRef) -> bool {
        match &self.invalid_text {
            Some(text) => text.contains(&object.name),
            None => self.checksum.is_none(),
        }
    }

    /// Makes this version the current one. Returns `None` if there is nothing to apply, or if it must not be
    /// applied.
    async fn claim(&mut self, cluster: &Cluster, name: &str, server: &str, age: Age) -> Option<StoredRecord> {
        let work = self.work.as_ref()?;
        self.problems.retain(|problem| !problem.is_retried());

        let claimed = claim_record(cluster, name, server, &work.checksum, self, age).await;
        if !matches!(claimed, Err(Problem::RecordUnavailable(_))) {
            self.origin = Origin::Found;
        }

        match claimed {
            Ok(stored) => Some(stored),
            Err(problem) => {
                self.problems.push(problem);
                None
            }
        }
    }

    async fn apply(
        &mut self,
        cluster: &mut Cluster,
        stage: Stage,
        slow_kinds: &mut BTreeMap<WebhookScope, Error>,
    ) {
        let Some(work) = &mut self.work else { return };
        let documents: Vec<Document> = work
            .pending
            .extract_if(.., |document| document.object.stage() == stage)
            .collect();

        for document in documents {
            let object = &document.object;
            let scope = WebhookScope {
                kind: object.kind.clone(),
                namespace: object.namespace_or_default().to_string(),
            };

            let started = Instant::now();
            let result = match slow_kinds.get(&scope) {
                Some(error) => Err(error.clone()),
                None => cluster.apply(&document).await,
            };

            match result {
                Ok(applied) => {
                    work.applied.insert(applied.uid);
                    for text in &applied.warnings {
                        self.problems
                            .push(Problem::Warning(format!("{document}: {text}")));
                    }
                }
                Err(error) => {
                    if started.elapsed() > SLOW_FAILURE {
                        slow_kinds.insert(scope, error.clone());
                    }

                    self.problems.push(Problem::NotApplied {
                        document: document.to_string(),
                        object: object.clone(),
                        error,
                    });
                    work.pending.push(document);
                }
            }
        }
    }

    /// Deletes the removed objects once all others are applied. `scanned_at` is when the file was last seen
    /// unchanged.
    async fn finish(
        &mut self,
        cluster: &mut Cluster,
        name: &str,
        mut stored: StoredRecord,
        others: &Files,
        scanned_at: Instant,
    ) {
        let Some(work) = &self.work else { return };
        if !work.pending.is_empty() {
            return;
        }

        let mut removed_objects: Vec<ObjectRef> =
            stored.record.removed_objects(&self.objects).cloned().collect();
        if !removed_objects.is_empty() {
            if scanned_at < work.deletions_after {
                return;
            }

            if let Some(truncation) = work.truncation {
                self.problems
                    .push(Problem::DeletionsSuspended(truncation, removed_objects.len()));
                self.work = None;
                return;
            }
        }

        // Namespaces and definitions come last, because they must be empty.
        removed_objects.sort_by_key(|object| object.stage() == Stage::Prerequisite);
        let declared: Vec<&ObjectRef> = others.objects().chain(&self.objects).collect();
        let is_in_grace = scanned_at < work.deletions_after + COLLECTION_GRACE;
        let mut awaits_collection = false;

        let mut record = stored.record.clone();
        for object in removed_objects {
            if others.contains(&object) {
                record.forget(&object);
            } else if let Some((other, _)) = others.by_name.iter().find(|(_, file)| file.may_contain(&object))
            {
                self.problems.push(Problem::MayHaveMoved(object, other.clone()));
            } else {
                match delete(cluster, &object, name, &work.applied, &declared).await {
                    Ok(None) => record.forget(&object),
                    Ok(Some(Obstacle::Dependent(_))) if is_in_grace => awaits_collection = true,
                    Ok(Some(obstacle)) => self.problems.push(Problem::Kept(object, obstacle)),
                    Err(error) => self.problems.push(Problem::NotDeleted(object, error)),
                }
            }
        }

        if let Err(error) = cluster.save(name, &mut stored, record).await {
            self.problems.push(Problem::RecordUnavailable(error));
        }

        if !awaits_collection && !self.problems.iter().any(Problem::is_retried) {
            tracing::info!(file = name, objects = self.objects.len(), "applied a manifest");
            self.work = None;
        }
    }
}

/// Stores in the file's record that `server` applies this version, or that it has an old one.
#[expect(
    clippy::result_large_err,
    reason = "the size does not matter beside requests to the API"
)]
async fn claim_record(
    cluster: &Cluster,
    file: &str,
    server: &str,
    version: &Checksum,
    state: &File,
    age: Age,
) -> Result<StoredRecord, Problem> {
    let mut stored = cluster.record(file).await.map_err(Problem::RecordUnavailable)?;
    let record = if age.is_suspect(state.origin, stored.record.has_current()) {
        stored.record.with_old_version(server, version)
    } else {
        stored.record.with_server(server, version)
    };
    cluster
        .save(file, &mut stored, record)
        .await
        .map_err(Problem::RecordUnavailable)?;

    let record = stored
        .record
        .with_version(server, version, &state.objects)
        .map_err(|SupersededBy(other)| Problem::SupersededBy(other))?;
    cluster
        .save(file, &mut stored, record)
        .await
        .map_err(Problem::RecordUnavailable)?;

    Ok(stored)
}

/// Deletes an object unless the file still has it under another spelling, such as a cluster-scoped object
/// with and without a namespace. Returns the obstacle if it must be kept.
async fn delete(
    cluster: &mut Cluster,
    object: &ObjectRef,
    file: &str,
    applied: &BTreeSet<String>,
    declared: &[&ObjectRef],
) -> Result<Option<Obstacle>, Error> {
    let Some(stored) = cluster.get_if_applied_from(object, file).await? else {
        return Ok(None);
    };
    let uid = meta::uid(&stored);
    if applied.contains(uid) {
        return Ok(None);
    }

    let obstacle = contents::obstacle(cluster, object, &stored, declared).await;
    if obstacle.is_none() {
        cluster.delete(object, uid).await?;
        tracing::info!(file, %object, "deleted an object that was removed from its manifest");
    }
    Ok(obstacle)
}
