//! Creates and updates objects.

use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use serde_json::Value;
use svcnet_api::{ApiError, Kind, Operation, Reason, Request, Reservation};
use svcnet_store::{Change, CommitError, SyncError, Write};

use super::attempt::{Attempt, Stop, Stored};
use super::mutation::clear_server_fields;
use super::update::{name_mismatch, prepare, set_namespace};
use super::{
    AdmissionNotes, Registry, certificates, delete, interception, limit_range, namespace, pod_security,
    resize, runtime_class,
};
use crate::auth::{Attributes, User};
use crate::object::{self, managed, scale, size};

/// Maximum attempts to generate an unused name.
const GENERATE_TRIES: usize = 8;
/// Owner of the fields that the server itself writes.
const MANAGER: &str = "svcnet";
/// Maximum attempts of a write that conflicts with changes of its namespace, or with another server's writes
/// of the same object. Each conflict means that another write succeeded, so this many indicate extreme
/// contention.
pub(super) const GUARD_TRIES: usize = 100;
/// Maximum delay after a conflict with another server's write.
const CONFLICT_DELAY_MAX: Duration = Duration::from_millis(5);
pub(super) const MODIFIED: &str =
    "the object has been modified; please apply your changes to the latest version and try again";

/// A write of one object, without its content.
#[derive(Debug, Clone)]
pub(crate) struct WriteRequest {
    pub(crate) user: User,
    pub(crate) verb: &'static str,
    pub(crate) kind: &'static Kind,
    /// The kind that the client requested, which may be a view of the stored one.
    pub(crate) served: &'static Kind,
    pub(crate) namespace: String,
    /// Empty until a new object has its name.
    pub(crate) name: String,
    pub(crate) subresource: String,
    pub(crate) dry_run: bool,
    /// Owner of the written fields.
    pub(crate) manager: String,
    /// Whether the object comes from a server-side apply, which has set its managed fields.
    pub(crate) applies: bool,
    /// `CreateOptions`, `UpdateOptions` or `DeleteOptions`, for admission. Null for the defaults.
    pub(crate) options: Value,
    /// Whether webhooks and policies are skipped: they have seen the request that causes the write, or it is
    /// [housekeeping](Self::housekeeping).
    pub(crate) is_admitted: bool,
    pub(crate) notes: AdmissionNotes,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct WriteResult {
    pub(crate) outcome: Outcome,
    /// The object as stored, or as it was when it was deleted.
    pub(crate) object: Bytes,
    /// The object before an update.
    pub(crate) before: Option<Bytes>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Outcome {
    Created,
    Updated,
    Unchanged,
    Deleted,
    /// Marked for deletion, but held by a finalizer or its grace period.
    Terminating,
}

/// A new object, for any number of attempts. Later ones decode it from text, which takes a fraction of the memory
/// of a copy.
struct Draft {
    first: Option<Value>,
    text: Vec<u8>,
}

impl Draft {
    fn new(object: Value) -> Self {
        Self {
            text: serde_json::to_vec(&object).unwrap_or_default(),
            first: Some(object),
        }
    }

    fn take(&mut self) -> Result<Value, ApiError> {
        match self.first.take() {
            Some(object) => Ok(object),
            None => serde_json::from_slice(&self.text).map_err(ApiError::internal),
        }
    }
}

impl WriteRequest {
    /// A write by the server itself.
    pub(crate) fn internal(verb: &'static str, kind: &'static Kind, namespace: &str, name: &str) -> Self {
        Self {
            user: User::apiserver(),
            verb,
            kind,
            served: kind,
            namespace: namespace.to_string(),
            name: name.to_string(),
            subresource: String::new(),
            dry_run: false,
            manager: MANAGER.to_string(),
            applies: false,
            options: Value::Null,
            is_admitted: false,
            notes: AdmissionNotes::default(),
        }
    }

    /// A write of an object that the server maintains for itself. Unlike the server's deletions on behalf of
    /// users, it depends on no webhook or policy.
    pub(crate) fn housekeeping(verb: &'static str, kind: &'static Kind, namespace: &str, name: &str) -> Self {
        Self {
            is_admitted: true,
            ..Self::internal(verb, kind, namespace, name)
        }
    }

    pub(crate) fn attributes(&self) -> Attributes<'_> {
        Attributes {
            subresource: &self.subresource,
            ..Attributes::of(self.verb, self.kind, &self.namespace, &self.name)
        }
    }

    /// The request as admission hooks see it.
    fn admission<'a>(&'a self, operation: Operation, old: Option<&'a Value>) -> Request<'a> {
        Request {
            operation,
            kind: self.kind,
            namespace: &self.namespace,
            name: &self.name,
            old,
            dry_run: self.dry_run,
        }
    }
}

impl WriteResult {
    pub(super) fn new(outcome: Outcome, object: Bytes) -> Self {
        Self {
            outcome,
            object,
            before: None,
        }
    }
}

impl Registry {
    pub(crate) async fn create(&self, request: WriteRequest, new: Value) -> Result<WriteResult, ApiError> {
        let job = self.budget.job();
        job.run(Box::pin(self.create_with_name(request, new)).as_mut())
            .await
    }

    /// Creates an object with its own name, or with a generated one.
    async fn create_with_name(
        &self,
        mut request: WriteRequest,
        mut new: Value,
    ) -> Result<WriteResult, ApiError> {
        if let Some(why) = request.kind.always_empty {
            return Err(ApiError::new(Reason::MethodNotAllowed, why));
        }
        set_namespace(&request, &mut new)?;
        let prefix = object::meta_text(&new, "generateName").to_string();
        let mut given = object::meta_text(&new, "name").to_string();
        if !request.name.is_empty() && !given.is_empty() && given != request.name {
            return Err(name_mismatch(&given, &request.name));
        }
        if given.is_empty() {
            given.clone_from(&request.name);
        }
        let generates = given.is_empty() && !prefix.is_empty();
        let mut new = Draft::new(new);
        for _ in 0..GENERATE_TRIES {
            request.name = if generates {
                object::generated_name(&prefix)
            } else {
                given.clone()
            };
            match self.create_named(&request, !generates, &mut new).await {
                Err(error) if error.reason == Reason::AlreadyExists && generates => {}
                done => return done,
            }
        }
        Err(ApiError::already_exists(request.kind, &request.name))
    }

    async fn create_named(
        &self,
        request: &WriteRequest,
        is_named: bool,
        draft: &mut Draft,
    ) -> Result<WriteResult, ApiError> {
        let uid = uuid::Uuid::new_v4().to_string();
        let now = object::now();
        for _ in 0..GUARD_TRIES {
            let mut new = draft.take()?;
            clear_server_fields(request, &mut new);
            let metadata = object::metadata(&mut new);
            metadata.insert("name".to_string(), request.name.as_str().into());
            metadata.insert("uid".to_string(), uid.as_str().into());
            metadata.insert("creationTimestamp".to_string(), now.as_str().into());
            if request.kind.generation {
                metadata.insert("generation".to_string(), 1.into());
            }

            match self.create_once(request, is_named, new).await {
                Err(Stop::Conflict) => self.catch_up().await?,
                done => return done.map_err(Stop::into_error),
            }
        }
        Err(ApiError::new(
            Reason::ServiceUnavailable,
            "the namespace keeps changing; try again",
        ))
    }

    async fn create_once(
        &self,
        request: &WriteRequest,
        is_named: bool,
        new: Value,
    ) -> Result<WriteResult, Stop> {
        let guards = namespace::guard(self, request)?;
        let mut attempt = Attempt::begin(self, request, interception::Operation::Create).await?;
        attempt.guards.extend(guards);
        if attempt
            .custom
            .as_ref()
            .is_some_and(|custom| custom.installed.definition.is_terminating)
        {
            let why = "create not allowed while custom resource definition is terminating";
            return Err(ApiError::forbidden(request.kind, &request.name, why).into());
        }
        let vacant = |attempt: &Attempt<'_>, name: &str| match self.store.get(&attempt.key) {
            Some(entry) => {
                let mut error = ApiError::already_exists(request.kind, name);
                if object::parse(&entry)
                    .is_ok_and(|old| !object::meta_text(&old, "deletionTimestamp").is_empty())
                {
                    error.message.insert_str(0, "object is being deleted: ");
                }
                Err(error)
            }
            None => Ok(()),
        };
        if let Err(duplicate) = vacant(&attempt, &request.name) {
            if attempt.custom.is_none() && !has_revision(request, &new) {
                return Err(duplicate.into());
            }
            // As in Kubernetes, the other errors of a duplicate take precedence.
            let new = self.mutate(request, &attempt, None, is_named, new).await?;
            self.check(request, &attempt, None, &new).await?;
            if has_revision(request, &new) {
                self.review(request, &attempt, None, &new).await?;
                self.within_quota(request, None, &new).await?;
                return Err(revision_on_create().into());
            }
            return Err(duplicate.into());
        }

        let new = self.mutate(request, &attempt, None, is_named, new).await?;
        let name = object::meta_text(&new, "name");
        let renamed = (name != request.name).then(|| WriteRequest {
            name: name.to_string(),
            ..request.clone()
        });
        if let Some(renamed) = &renamed {
            // Only a webhook changes the name, so no lock is held.
            attempt.key = self.key(request.kind, &request.namespace, &renamed.name);
            vacant(&attempt, &renamed.name)?;
        }
        self.finish(renamed.as_ref().unwrap_or(request), attempt, None, new)
            .await
    }

    /// Updates an object. `change` derives the new object from the stored one, and may be called again.
    pub(crate) async fn modify(
        &self,
        request: WriteRequest,
        mut change: impl FnMut(&Value) -> Result<Value, ApiError> + Send,
    ) -> Result<WriteResult, ApiError> {
        let job = self.budget.job();
        job.run(pin!(async {
            for _ in 0..GUARD_TRIES {
                match self.modify_once(&request, &mut change).await {
                    Err(Stop::Conflict) => self.catch_up().await?,
                    done => return done.map_err(Stop::into_error),
                }
            }
            Err(Stop::Conflict.into_error())
        }))
        .await
    }

    async fn modify_once(
        &self,
        request: &WriteRequest,
        change: &mut (dyn FnMut(&Value) -> Result<Value, ApiError> + Send),
    ) -> Result<WriteResult, Stop> {
        let mut attempt = Attempt::begin(self, request, interception::Operation::Update).await?;
        let mut stored = attempt.read(request)?;
        stored.object = attempt.in_requested_version(stored.object).await?;
        let wanted = change(&stored.object)?;
        let new = prepare(request, &stored, wanted)?;
        let is_last = delete::is_done(&new, request.kind) && !request.dry_run;
        let only_releases = is_last && changes_only_finalizers(request.kind, &stored.object, &new);
        let mut new = self.mutate(request, &attempt, Some(&stored), true, new).await?;
        if !is_last || !delete::is_done(&new, request.kind) {
            return self.finish(request, attempt, Some(stored), new).await;
        }

        // The update removes the last finalizer. An earlier release may have stored an object that is invalid
        // now, and the controllers that release it cannot correct it.
        if only_releases && attempt.custom.is_none() {
            self.review(request, &attempt, Some(&stored.object), &new).await?;
        } else {
            self.check_final(request, &mut attempt, &stored, &mut new).await?;
        }
        let mut done = self.remove(request, attempt, stored).await?;

        // As in Kubernetes, the client gets the updated object, and watchers get the stored one.
        let mut removed: Value = serde_json::from_slice(&done.object).map_err(ApiError::internal)?;
        new["metadata"]["resourceVersion"] = removed["metadata"]["resourceVersion"].take();
        done.object = new.to_string().into();
        Ok(done)
    }

    /// Validates and admits an update that results in a deletion. Validation needs the object's allocations,
    /// which are released again, because the object is not stored.
    async fn check_final(
        &self,
        request: &WriteRequest,
        attempt: &mut Attempt<'_>,
        stored: &Stored,
        new: &mut Value,
    ) -> Result<(), Stop> {
        let old = Some(&stored.object);
        attempt.lock(Some(stored)).await?;
        self.allocations.follow();
        let reservations = self.admit(&request.admission(Operation::Update, old), Some(&mut *new))?;
        self.check(request, attempt, old, new).await?;
        drop(reservations);

        if attempt.calls_out() {
            attempt.unlock();
            self.review(request, attempt, old, new).await?;
        }
        Ok(())
    }

    /// The second half of a create or update: allocation, validation, quotas and commit.
    async fn finish(
        &self,
        request: &WriteRequest,
        mut attempt: Attempt<'_>,
        stored: Option<Stored>,
        mut new: Value,
    ) -> Result<WriteResult, Stop> {
        let old = stored.as_ref().map(|stored| &stored.object);
        let (operation, outcome) = match old {
            Some(_) => (Operation::Update, Outcome::Updated),
            None => (Operation::Create, Outcome::Created),
        };
        let admission = request.admission(operation, old);

        attempt.lock(stored.as_ref()).await?;
        self.allocations.follow();
        let mut reservations = self.admit(&admission, Some(&mut new))?;
        self.check(request, &attempt, old, &new).await?;

        if attempt.calls_out() {
            reservations.clear();
            attempt.unlock();
            self.review(request, &attempt, old, &new).await?;
        }
        if let Some(custom) = &attempt.custom {
            // Reads rely on stored defaults, and a write to the scale is validated without them.
            if request.subresource == "scale" && custom.version().storage {
                custom.complete(&mut new)?;
            }
            new = self.encode(new, custom).await?;
        }
        if attempt.calls_out() {
            attempt.lock(stored.as_ref()).await?;
            // The object now names what was allocated. Another write may have taken that meanwhile.
            self.allocations.follow();
            reservations = self
                .admit(&admission, Some(&mut new))
                .map_err(|_| Stop::Conflict)?;
        }

        let charge = self.within_quota(request, old, &new).await?;
        if old.is_none() && has_revision(request, &new) {
            return Err(revision_on_create().into());
        }
        let before = stored.as_ref().map(|stored| stored.entry.value.clone());
        if let Some(stored) = &stored
            && is_unchanged(&attempt, stored, &new)?
        {
            let unchanged = WriteResult::new(Outcome::Unchanged, stored.entry.value.clone());
            return Ok(WriteResult { before, ..unchanged });
        }
        self.fit(request, old, &mut new)?;
        let object = if request.dry_run {
            new.to_string().into()
        } else {
            let write = Write {
                key: attempt.key.clone(),
                change: Change::Put(object::template(&new)),
                expect: stored.as_ref().map(|stored| stored.entry.revision),
                guards: std::mem::take(&mut attempt.guards),
            };
            self.commit(request, operation, write, reservations, &charge.writes)
                .await?
        };
        Ok(WriteResult {
            outcome,
            object,
            before,
        })
    }

    /// Refuses an object that is too large. As in kube-apiserver, a write other than an apply rather loses the
    /// managed fields.
    fn fit(&self, request: &WriteRequest, old: Option<&Value>, new: &mut Value) -> Result<(), ApiError> {
        let weight_max = size::weight_max(request.kind, self.budget.weight_max());
        let Err(too_large) = size::check(request.kind, old, new, weight_max) else {
            return Ok(());
        };
        // The owners of other writes are limited in number, so these cannot add up.
        let is_status_update = request.subresource == "status" && !request.applies;
        if is_status_update && old.is_some_and(|old| size::is_small_status_change(old, new)) {
            return Ok(());
        }
        if request.applies || object::metadata(new).remove("managedFields").is_none() {
            return Err(too_large);
        }

        size::check(request.kind, old, new, weight_max)?;
        let warning = "metadata.managedFields was dropped, because the object would be too large with it";
        request.notes.warn(warning.to_string());
        Ok(())
    }

    /// Validation, and the built-in validating admission.
    async fn check(
        &self,
        request: &WriteRequest,
        attempt: &Attempt<'_>,
        old: Option<&Value>,
        new: &Value,
    ) -> Result<(), ApiError> {
        self.validate(request, attempt.custom.as_ref(), old, new)?;
        if attempt.custom.is_some() {
            return Ok(());
        }
        runtime_class::check(self, request, old, new)?;
        limit_range::check(self, request, old, new)?;
        resize::check(self, request, old, new)?;
        certificates::check(self, request, old, new)?;
        pod_security::admit(self, request, old, new).await
    }

    /// Policies and validating webhooks.
    async fn review(
        &self,
        request: &WriteRequest,
        attempt: &Attempt<'_>,
        old: Option<&Value>,
        new: &Value,
    ) -> Result<(), ApiError> {
        let Some(chain) = &attempt.chain else {
            return Ok(());
        };
        if request.subresource != "scale" {
            return chain.validate(self, request, old, Some(new)).await;
        }

        let paths = attempt
            .custom
            .as_ref()
            .and_then(|custom| custom.version().scale.as_ref());
        let (old, new) = (old.map(|old| scale::of(old, paths)), scale::of(new, paths));
        chain.validate(self, request, old.as_ref(), Some(&new)).await
    }

    /// Calls every admission hook. If one denies the write, dropping the reservations releases what the
    /// others allocated.
    fn admit(
        &self,
        request: &Request<'_>,
        mut new: Option<&mut Value>,
    ) -> Result<Vec<Box<dyn Reservation>>, ApiError> {
        let mut reservations = Vec::new();
        // Hooks recognize kinds by name, which a custom kind may share.
        for admission in self
            .config
            .admissions
            .iter()
            .filter(|_| request.kind.defined.is_none())
        {
            reservations.extend(admission.admit(request, new.as_deref_mut())?);
        }
        Ok(reservations)
    }

    /// Commits a write along with its allocations and quota charges. Its reservations are kept if it
    /// succeeds, and released if it fails.
    pub(super) async fn commit(
        &self,
        request: &WriteRequest,
        operation: Operation,
        write: Write,
        reservations: Vec<Box<dyn Reservation>>,
        charges: &[Write],
    ) -> Result<Bytes, Stop> {
        let allocations = self.allocations.writes(request, &reservations);
        let mut writes = vec![durable(request, write)];
        writes.extend(allocations.iter().chain(charges).cloned());
        match self.store.commit_all(writes).await {
            Ok(committed) => {
                reservations.into_iter().for_each(Reservation::commit);
                let first = committed.into_iter().next();
                Ok(first.map(|c| c.value).unwrap_or_default())
            }
            Err(error) => {
                drop(reservations);
                self.allocations.refused(&allocations).await;
                Err(self.stop(request, operation, error))
            }
        }
    }

    /// Waits until this server has observed the conflicting write, before the next attempt.
    pub(super) async fn catch_up(&self) -> Result<(), ApiError> {
        if self.store.is_shared() {
            tokio::time::sleep(CONFLICT_DELAY_MAX.mul_f64(rand::random())).await;
        }
        self.store.sync().await.map(|_| ()).map_err(unavailable)
    }

    /// Deletes an object from the store.
    pub(super) async fn remove(
        &self,
        request: &WriteRequest,
        mut attempt: Attempt<'_>,
        stored: Stored,
    ) -> Result<WriteResult, Stop> {
        attempt.lock(Some(&stored)).await?;
        let admission = request.admission(Operation::Delete, Some(&stored.object));
        let reservations = self.admit(&admission, None)?;
        let object = if request.dry_run {
            stored.entry.value
        } else {
            let write = Write {
                key: attempt.key.clone(),
                change: Change::Delete(object::template(&stored.object)),
                expect: Some(stored.entry.revision),
                guards: Vec::new(),
            };
            self.commit(request, Operation::Delete, write, reservations, &[])
                .await?
        };
        Ok(WriteResult::new(Outcome::Deleted, object))
    }

    fn stop(&self, request: &WriteRequest, operation: Operation, error: CommitError) -> Stop {
        let refused = match error {
            CommitError::Guard { .. } => return Stop::Conflict,
            CommitError::Conflict { .. } if operation == Operation::Create => {
                ApiError::already_exists(request.kind, &request.name)
            }
            // The conflict is with another server: this server's writers hold the object's lock.
            CommitError::Conflict { .. } if self.store.is_shared() => return Stop::Conflict,
            CommitError::Conflict { .. } => ApiError::conflict(request.kind, &request.name, MODIFIED),
            CommitError::Disk(_) => ApiError::internal(error),
            CommitError::Unavailable(_) => ApiError::new(Reason::ServiceUnavailable, error.to_string()),
            CommitError::Unknown(_) => ApiError::new(Reason::Timeout, error.to_string()),
            CommitError::Closed => ApiError::new(Reason::ServiceUnavailable, "the server is shutting down"),
        };
        Stop::Refused(refused)
    }
}

fn changes_only_finalizers(kind: &Kind, old: &Value, new: &Value) -> bool {
    without_finalizers(kind, old.clone()) == without_finalizers(kind, new.clone())
}

fn without_finalizers(kind: &Kind, mut object: Value) -> Value {
    let metadata = object::metadata(&mut object);
    metadata.remove("finalizers");
    // Clients may omit these in an update.
    metadata.remove("managedFields");

    if kind.finalize {
        object["spec"]["finalizers"] = Value::Null;
    }
    object
}

/// Whether the storage layer of kube-apiserver, which follows all admission and which a dry run skips, would
/// refuse a new object for its `resourceVersion` (k8s.io/apiserver, pkg/storage/etcd3).
fn has_revision(request: &WriteRequest, new: &Value) -> bool {
    let revision = object::meta_text(new, "resourceVersion").parse::<u64>();
    !request.dry_run && revision.is_ok_and(|revision| revision != 0)
}

fn revision_on_create() -> ApiError {
    ApiError::new(
        Reason::Unknown,
        "resourceVersion should not be set on objects to be created",
    )
}

/// Whether an update needs no write. A custom resource is rewritten if its version or defaults are outdated:
/// storage migrations consist of such updates.
fn is_unchanged(attempt: &Attempt<'_>, stored: &Stored, new: &Value) -> Result<bool, ApiError> {
    Ok(match &attempt.custom {
        Some(_) => managed::is_same(&object::parse(&stored.entry)?, new),
        None => managed::is_same(&stored.object, new),
    })
}

/// The error for an unavailable shared datastore.
pub(crate) fn unavailable(error: SyncError) -> ApiError {
    ApiError::new(Reason::ServiceUnavailable, error.to_string())
}

/// Marks a write that must survive a restart although its kind is kept in memory.
fn durable(request: &WriteRequest, mut write: Write) -> Write {
    if !(request.kind.lost_on_restart)(&request.namespace, &request.name) {
        write.change = match write.change {
            Change::Put(template) => Change::Put(template.durable()),
            Change::Delete(template) => Change::Delete(template.durable()),
        };
    }
    write
}
