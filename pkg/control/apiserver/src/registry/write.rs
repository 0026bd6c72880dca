//! Creates and updates objects.

use std::time::Duration;

use bytes::Bytes;
use serde_json::Value;
use svcnet_api::{ApiError, Kind, Operation, Reason, Request, Reservation, schema};
use svcnet_store::{Change, CommitError, Entry, Key, SyncError, Write};

use super::update::{bump_generation, counts, name_mismatch, prepare, set_namespace};
use super::{
    AdmissionNotes, Registry, address_pools, certificates, default_class, delete, limit_range, namespace,
    pod_security, runtime_class, service_account,
};
use crate::auth::{Attributes, User};
use crate::object::{self, managed};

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

pub(super) struct Stored {
    pub(super) entry: Entry,
    pub(super) object: Value,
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
            notes: AdmissionNotes::default(),
        }
    }

    pub(crate) fn attributes(&self) -> Attributes<'_> {
        Attributes {
            subresource: &self.subresource,
            ..Attributes::of(self.verb, self.kind, &self.namespace, &self.name)
        }
    }

    /// Updates the managed fields. `given` is a new object as the client sent it.
    fn track_fields(&self, old: Option<&Value>, given: &Value, new: &mut Value) {
        let now = object::now();
        let writer = managed::Writer {
            kind: self.kind,
            subresource: &self.subresource,
            manager: &self.manager,
            now: &now,
        };
        match old {
            _ if self.applies => {}
            Some(old) => managed::update(writer, old, new),
            None => managed::create(writer, given, new),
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
    pub(crate) async fn create(
        &self,
        mut request: WriteRequest,
        mut new: Value,
    ) -> Result<WriteResult, ApiError> {
        if let Some(why) = request.kind.always_empty {
            return Err(ApiError::new(Reason::MethodNotAllowed, why));
        }
        set_namespace(&request, &mut new)?;
        if !object::meta_text(&new, "resourceVersion").is_empty() {
            return Err(ApiError::bad_request(
                "resourceVersion should not be set on objects to be created",
            ));
        }
        let prefix = object::meta_text(&new, "generateName").to_string();
        let mut given = object::meta_text(&new, "name").to_string();
        if !request.name.is_empty() && !given.is_empty() && given != request.name {
            return Err(name_mismatch(&given, &request.name));
        }
        if given.is_empty() {
            given.clone_from(&request.name);
        }
        let generates = given.is_empty() && !prefix.is_empty();
        for _ in 0..GENERATE_TRIES {
            request.name = if generates {
                object::generated_name(&prefix)
            } else {
                given.clone()
            };
            match self.create_named(&request, new.clone()).await {
                Err(error) if error.reason == Reason::AlreadyExists && generates => {}
                done => return done,
            }
        }
        Err(ApiError::already_exists(request.kind, &request.name))
    }

    async fn create_named(&self, request: &WriteRequest, mut new: Value) -> Result<WriteResult, ApiError> {
        let metadata = object::metadata(&mut new);
        for field in [
            "deletionTimestamp",
            "deletionGracePeriodSeconds",
            "generation",
            "selfLink",
            "resourceVersion",
        ] {
            metadata.remove(field);
        }
        metadata.insert("name".to_string(), request.name.as_str().into());
        metadata.insert("uid".to_string(), uuid::Uuid::new_v4().to_string().into());
        metadata.insert("creationTimestamp".to_string(), object::now().into());
        if request.kind.generation {
            metadata.insert("generation".to_string(), 1.into());
        }
        if request.kind.status && !request.kind.status_on_create {
            new.as_object_mut().map(|o| o.remove("status"));
        }
        for _ in 0..GUARD_TRIES {
            let guards = namespace::guard(self, request)?;
            let key = self.key(request.kind, &request.namespace, &request.name);
            let _lock = self.lock(&key).await;
            if self.store.get(&key).is_some() {
                return Err(ApiError::already_exists(request.kind, &request.name));
            }
            match self.finish(request, None, new.clone(), key, guards).await {
                Err(Stop::Conflict) => self.catch_up().await?,
                done => return done.map_err(Stop::into_error),
            }
        }
        Err(ApiError::new(
            Reason::ServiceUnavailable,
            "the namespace keeps changing; try again",
        ))
    }

    /// Updates an object. `change` derives the new object from the stored one, and may be called again.
    pub(crate) async fn modify(
        &self,
        request: WriteRequest,
        mut change: impl FnMut(&Value) -> Result<Value, ApiError>,
    ) -> Result<WriteResult, ApiError> {
        for _ in 0..GUARD_TRIES {
            match self.modify_once(&request, &mut change).await {
                Err(Stop::Conflict) => self.catch_up().await?,
                done => return done.map_err(Stop::into_error),
            }
        }
        Err(Stop::Conflict.into_error())
    }

    async fn modify_once(
        &self,
        request: &WriteRequest,
        change: &mut impl FnMut(&Value) -> Result<Value, ApiError>,
    ) -> Result<WriteResult, Stop> {
        let key = self.key(request.kind, &request.namespace, &request.name);
        let _lock = self.lock(&key).await;
        let stored = self.stored(request, &key)?;
        let wanted = change(&stored.object)?;
        let new = prepare(request, &stored, wanted)?;
        if delete::is_done(&new, request.kind) && !request.dry_run {
            self.remove(request, stored, key).await
        } else {
            self.finish(request, Some(stored), new, key, Vec::new()).await
        }
    }

    pub(super) fn stored(&self, request: &WriteRequest, key: &Key) -> Result<Stored, ApiError> {
        let entry = self.store.get(key);
        let entry = entry.ok_or_else(|| ApiError::not_found(request.kind, &request.name))?;
        let mut object = object::parse(&entry)?;
        // A server of an earlier release may have written it since this one started.
        schema::complete(request.kind, &mut object);
        Ok(Stored { entry, object })
    }

    /// Defaulting, field ownership, admission, validation and commit. The caller holds the object's lock.
    async fn finish(
        &self,
        request: &WriteRequest,
        stored: Option<Stored>,
        mut new: Value,
        key: Key,
        guards: Vec<(Key, u64)>,
    ) -> Result<WriteResult, Stop> {
        let old = stored.as_ref().map(|s| &s.object);
        self.authorizer
            .admit(&request.user, &request.attributes(), old, Some(&new))?;
        self.allocations.follow();
        let (operation, outcome, given) = match old {
            Some(_) => (Operation::Update, Outcome::Updated, Value::Null),
            None => (Operation::Create, Outcome::Created, new.clone()),
        };

        // Omitting a default is not a change, and neither is a default that an earlier release did not set.
        let is_edited = old.is_some_and(|old| counts(request, old, &new));
        (request.kind.default)(&mut new, old);
        schema::complete(request.kind, &mut new);
        if is_edited && old.is_some_and(|old| counts(request, old, &new)) {
            bump_generation(&mut new);
        }

        request.track_fields(old, &given, &mut new);
        object::check_depth(&new)?;
        if old.is_none() {
            default_class::set(self, request.kind, &mut new);
            service_account::set(self, request, &mut new)?;
            runtime_class::set(self, request, &mut new)?;
        }
        limit_range::set(self, request, old, &mut new)?;
        certificates::set(self, request, old, &mut new)?;
        let reservations = self.admit(&request.admission(operation, old), Some(&mut new))?;
        self.validate(request, old, &new)?;
        limit_range::check(self, request, old, &new)?;
        certificates::check(self, request, old, &new)?;
        pod_security::admit(self, request, old, &new).await?;
        let charge = self.within_quota(request, old, &new).await?;
        let before = stored.as_ref().map(|s| s.entry.value.clone());
        if let Some(stored) = &stored
            && managed::is_same(&stored.object, &new)
        {
            let unchanged = WriteResult::new(Outcome::Unchanged, stored.entry.value.clone());
            return Ok(WriteResult { before, ..unchanged });
        }
        let object = if request.dry_run {
            new.to_string().into()
        } else {
            let write = Write {
                key,
                change: Change::Put(object::template(&new)),
                expect: stored.as_ref().map(|s| s.entry.revision),
                guards,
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

    /// Calls every admission hook. If one denies the write, dropping the reservations releases what the
    /// others allocated.
    fn admit(
        &self,
        request: &Request<'_>,
        mut new: Option<&mut Value>,
    ) -> Result<Vec<Box<dyn Reservation>>, ApiError> {
        let mut reservations = Vec::new();
        for admission in &self.config.admissions {
            reservations.extend(admission.admit(request, new.as_deref_mut())?);
        }
        Ok(reservations)
    }

    fn validate(&self, request: &WriteRequest, old: Option<&Value>, new: &Value) -> Result<(), ApiError> {
        let mut errors = request.kind.validate(new, old);
        if request.served.is_view() {
            errors.extend(request.served.validate(new, old));
        }
        if errors.is_empty() && request.kind.exclusive_addresses {
            errors = address_pools::conflicts(self, new, old);
        }
        if errors.is_empty() {
            return Ok(());
        }
        Err(ApiError::invalid(request.kind, &request.name, &errors))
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

    /// Deletes an object from the store. The caller holds its lock.
    pub(super) async fn remove(
        &self,
        request: &WriteRequest,
        stored: Stored,
        key: Key,
    ) -> Result<WriteResult, Stop> {
        let admission = request.admission(Operation::Delete, Some(&stored.object));
        let reservations = self.admit(&admission, None)?;
        let object = if request.dry_run {
            stored.entry.value
        } else {
            let write = Write {
                key,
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

/// The error for an unavailable shared datastore.
pub(crate) fn unavailable(error: SyncError) -> ApiError {
    ApiError::new(Reason::ServiceUnavailable, error.to_string())
}

/// Why a write was not committed.
pub(super) enum Stop {
    Refused(ApiError),
    /// A concurrent write won: retry.
    Conflict,
}

impl Stop {
    pub(super) fn into_error(self) -> ApiError {
        match self {
            Self::Refused(error) => error,
            Self::Conflict => ApiError::new(
                Reason::ServiceUnavailable,
                "the object was changed by another write; try again",
            ),
        }
    }
}

impl From<ApiError> for Stop {
    fn from(error: ApiError) -> Self {
        Self::Refused(error)
    }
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
