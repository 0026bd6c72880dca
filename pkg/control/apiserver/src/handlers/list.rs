//! Finds the objects of a list, within the memory budget of its client.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde_json::{Value, json};
use svcnet_api::{ApiError, Reason};
use svcnet_store::{Entry, ListError, Range, Snapshot};

use super::list_options::VersionMatch;
use super::selection::Selection;
use crate::budget::{Allowance, Download, Job};
use crate::http::{Query, RequestInfo, yaml};
use crate::registry::Registry;
use crate::registry::catalog::CustomKind;

const CONTINUE_EXPIRED: &str = "The provided continue parameter is too old to display a consistent list \
    result. You can start a new list without the continue parameter, or use the continue token in this \
    response to retrieve the remainder of the results. Continuing with the provided token results in an \
    inconsistent list - objects that were created, modified, or deleted between the time the first chunk was \
    returned and now may show up in the list.";

/// The memory of a scan for each object: its references in the snapshot, and in the page.
const SCANNED_BYTES: usize = 96;
/// The objects that are converted at a time, before a selector reads them.
const SLICE_LENGTH: usize = 256;
/// The memory of a response for each object, besides its text.
const ITEM_BYTES: usize = 128;

/// The objects that a request selects.
pub(super) struct Lister<'a> {
    pub(super) registry: &'a Registry,
    pub(super) info: &'a RequestInfo,
    pub(super) custom: Option<&'a CustomKind>,
    pub(super) selection: &'a Selection,
    pub(super) allowance: &'a Allowance,
    pub(super) output: Output,
}

/// How the objects of a response are encoded, in ascending order of memory cost.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Output {
    /// The stored bytes of the objects, which the response shares with the store.
    Stored,
    /// Re-encoded JSON of about the same length.
    Rendered,
    Yaml,
}

/// A part of a list. The default is all of it, at the current revision.
#[derive(Debug, Default)]
pub(super) struct Window {
    limit: Option<usize>,
    after: Option<String>,
    revision: Option<u64>,
    /// Whether an object may be newer than the revision of the list, which saves a scan if it is selected by
    /// name.
    allows_lookup: bool,
}

#[derive(Debug, Default)]
pub(super) struct Page {
    /// Custom resources are in the requested version if the selection
    /// [reads their content](Selection::reads_content).
    pub(super) entries: Vec<Entry>,
    pub(super) revision: u64,
    /// The path of the last object, if more follow.
    more_after: Option<String>,
    /// The number of objects that follow. It is unknown for lists with selectors, as in kube-apiserver
    /// (etcd3/store.go, GetList).
    remaining: Option<usize>,
}

/// Where the next page of a list begins: at which revision (0: the current one), and after which path.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Continue {
    revision: u64,
    after: String,
}

impl Continue {
    fn encode(&self) -> String {
        URL_SAFE_NO_PAD
            .encode(json!({"v": "svcnet/v1", "rv": self.revision, "after": self.after}).to_string())
    }

    fn decode(text: &str) -> Option<Self> {
        let bytes = URL_SAFE_NO_PAD.decode(text).ok()?;
        let value: Value = serde_json::from_slice(&bytes).ok()?;
        Some(Self {
            revision: value.get("rv")?.as_u64()?,
            after: value.get("after")?.as_str()?.to_string(),
        })
    }
}

impl Window {
    pub(super) fn of(registry: &Registry, query: &Query) -> Result<Self, ApiError> {
        let limit = number(query, "limit")?.and_then(|limit| usize::try_from(limit).ok());
        let (token, revision) = start_position(registry, query)?;
        Ok(Self {
            limit: limit.filter(|limit| *limit > 0),
            after: token.map(|token| token.after),
            revision,
            allows_lookup: revision.is_none(),
        })
    }

    /// Protects the history from compaction until the last page of a list is read. Lists with `limit=1` are
    /// exempt: clients use them to learn whether there are any objects, and rarely continue.
    pub(super) fn track_pagination(&self, registry: &Registry, page: &Page) {
        if self.limit == Some(1) {
            return;
        }
        match (&self.after, &page.more_after) {
            (None, Some(_)) => registry.unfinished_lists.begin(page.revision),
            (Some(_), None) => registry.unfinished_lists.finish(page.revision),
            _ => {}
        }
    }
}

impl Page {
    /// The `metadata` of the list.
    pub(super) fn metadata(&self) -> Value {
        let revision = self.revision;
        let mut metadata = json!({"resourceVersion": revision.to_string()});
        if let Some(after) = self.more_after.clone() {
            metadata["continue"] = Continue { revision, after }.encode().into();
        }
        if let Some(remaining) = self.remaining {
            metadata["remainingItemCount"] = remaining.into();
        }

        metadata
    }
}

impl Lister<'_> {
    /// One page of the selected objects, and the memory for sending them.
    pub(super) async fn page(&self, window: &Window) -> Result<(Page, Download), ApiError> {
        let job = self.registry.budget.job();
        let mut download = self.allowance.download();
        let mut reserved = 0;
        loop {
            let page = self.select(&job, window).await?;
            let cost = self.cost(&mut download, &page);
            // A list that has grown a little while it waited does not queue again.
            if cost <= 2 * reserved {
                download.resize(cost);
                return Ok((page, download));
            }
            if download.try_reserve(cost) {
                return Ok((page, download));
            }

            // A request that waits must not keep objects alive.
            drop(page);
            job.release();
            download.reserve(cost).await?;
            reserved = cost;
        }
    }

    /// Converts the objects of a page to the requested version.
    pub(super) async fn serve(&self, page: &mut Page) -> Result<(), ApiError> {
        if self.selection.reads_content() {
            return Ok(());
        }
        self.registry.serve(self.custom, &mut page.entries).await
    }

    fn cost(&self, download: &mut Download, page: &Page) -> usize {
        let entries = &page.entries;
        let text: usize = entries.iter().map(|entry| entry.value.len()).sum();
        let overhead = (entries.len() + 1) * ITEM_BYTES;
        let bytes = text + overhead;
        let is_converted = self
            .custom
            .is_some_and(|custom| !entries.iter().all(|entry| custom.is_current(entry)));

        match self.output {
            Output::Stored if !is_converted => {
                let collection = self.registry.collection(self.info.kind);
                download.pin_list(&self.registry.store, collection, entries, overhead)
            }
            Output::Stored | Output::Rendered => bytes,
            Output::Yaml => bytes * yaml::GROWTH_MAX,
        }
    }

    /// The objects to scan. A scan with selectors holds them while it waits for CPU permits, so it reserves
    /// memory.
    async fn snapshot(&self, job: &Job, window: &Window) -> Result<Snapshot, ApiError> {
        let mut range = Range {
            after: window.after.clone(),
            ..Range::default()
        };
        if !self.info.namespace.is_empty() {
            range.namespace = Some(self.info.namespace.clone());
        }

        if self.selection.is_everything() {
            range.limit = window.limit;
            return self.list(&range, window);
        }

        let snapshot = self.list(&range, window)?;
        let bytes = snapshot.entries.len() * SCANNED_BYTES;
        if job.try_reserve(bytes) {
            return Ok(snapshot);
        }

        drop(snapshot);
        job.reserve(bytes).await?;
        self.list(&range, window)
    }

    fn list(&self, range: &Range, window: &Window) -> Result<Snapshot, ApiError> {
        let location = self.registry.location(self.info.kind);
        self.registry
            .list_at(&location, range, window.revision)
            .map_err(|error| list_error(error, window.after.as_deref()))
    }

    async fn select(&self, job: &Job, window: &Window) -> Result<Page, ApiError> {
        let info = self.info;
        // A list of one name, as for `kubectl get -w NAME`, needs no scan.
        if let Some(name) = self.selection.name()
            && (!info.namespace.is_empty() || !info.kind.namespaced)
            && window.allows_lookup
        {
            return self.look_up(job, name).await;
        }

        let snapshot = self.snapshot(job, window).await?;
        let (paths, mut entries): (Vec<_>, Vec<_>) = snapshot.entries.into_iter().unzip();

        let mut page = Page {
            revision: snapshot.revision,
            ..Page::default()
        };
        let mut last = None;
        let mut converted_bytes = 0;

        for (paths, entries) in paths.chunks(SLICE_LENGTH).zip(entries.chunks_mut(SLICE_LENGTH)) {
            let is_converted = self.convert_for_selection(entries).await?;
            for (path, entry) in paths.iter().zip(entries) {
                let value = std::mem::take(&mut entry.value);
                if !self.selection.selects(job, &value).await? {
                    continue;
                }

                if window.limit == Some(page.entries.len()) {
                    page.more_after = last.map(ToString::to_string);
                    return Ok(page);
                }

                if is_converted {
                    converted_bytes += value.len();
                }
                last = Some(path);
                page.entries.push(Entry {
                    revision: entry.revision,
                    value,
                });
            }
            job.reserve(converted_bytes).await?;
        }

        if snapshot.remaining > 0 {
            page.more_after = last.map(ToString::to_string);
            page.remaining = Some(snapshot.remaining);
        }

        Ok(page)
    }

    async fn look_up(&self, job: &Job, name: &str) -> Result<Page, ApiError> {
        let mut page = Page {
            revision: self.registry.store.revision(),
            ..Page::default()
        };
        let mut found = self.registry.get(self.info.kind, &self.info.namespace, name);
        self.convert_for_selection(found.as_mut_slice()).await?;
        if let Some(entry) = found
            && self.selection.selects(job, &entry.value).await?
        {
            page.entries.push(entry);
        }
        Ok(page)
    }

    /// Returns whether any object was replaced with a copy.
    async fn convert_for_selection(&self, entries: &mut [Entry]) -> Result<bool, ApiError> {
        let Some(custom) = self.custom else {
            return Ok(false);
        };
        if !self.selection.reads_content() || entries.iter().all(|entry| custom.is_current(entry)) {
            return Ok(false);
        }

        self.registry.serve(Some(custom), entries).await?;
        Ok(true)
    }
}

/// Where a page begins, and at which revision.
fn start_position(registry: &Registry, query: &Query) -> Result<(Option<Continue>, Option<u64>), ApiError> {
    if query.get("continue").is_some() && query.get("resourceVersion").is_some_and(|r| r != "0") {
        let why = "specifying resource version is not allowed when using continue";
        return Err(ApiError::bad_request(why));
    }

    let Some(text) = query.get("continue") else {
        return Ok((None, exact_revision(registry, query)?));
    };
    let token = Continue::decode(text)
        .ok_or_else(|| ApiError::bad_request("continue key is not valid: this server did not issue it"))?;
    let revision = (token.revision > 0).then_some(token.revision);
    Ok((Some(token), revision))
}

/// A parameter that is a non-negative integer.
pub(super) fn number(query: &Query, name: &str) -> Result<Option<u64>, ApiError> {
    let Some(text) = query.get(name) else {
        return Ok(None);
    };

    text.parse().map(Some).map_err(|_| {
        ApiError::bad_request(format!(
            "{name}: Invalid value: \"{text}\": must be a non-negative integer"
        ))
    })
}

/// The revision that a list must have exactly ("Resource versions", Kubernetes API concepts). Otherwise the
/// current one is served, which is not older than any that a client has seen.
fn exact_revision(registry: &Registry, query: &Query) -> Result<Option<u64>, ApiError> {
    let revision = reached_revision(registry, query)?;
    // A paginated list has exactly the specified revision, unless the client requests otherwise.
    let is_paginated = number(query, "limit")?.is_some_and(|limit| limit > 0);
    let exact = match VersionMatch::of(query) {
        Some(matching) => matching == VersionMatch::Exact,
        None => is_paginated,
    };
    if exact { Ok(revision) } else { Ok(None) }
}

/// The revision that the client specifies. The store must have reached it.
pub(super) fn reached_revision(registry: &Registry, query: &Query) -> Result<Option<u64>, ApiError> {
    let revision = number(query, "resourceVersion")?.filter(|r| *r > 0);
    let current = registry.store.revision();
    match revision {
        Some(requested) if requested > current => Err(list_error(
            ListError::Future {
                asked: requested,
                current,
            },
            None,
        )),
        _ => Ok(revision),
    }
}

/// The response to a list that failed. `after` is where the page was to begin.
fn list_error(error: ListError, after: Option<&str>) -> ApiError {
    match (error, after) {
        (ListError::Compacted(_), Some(after)) => {
            let mut expired = ApiError::new(Reason::Expired, CONTINUE_EXPIRED);
            let token = Continue {
                revision: 0,
                after: after.to_string(),
            };
            expired.continue_at = Some(token.encode());
            expired
        }
        (ListError::Compacted(compacted), None) => ApiError::new(Reason::Expired, compacted.to_string()),

        (error @ ListError::Future { .. }, _) => {
            let mut timeout = ApiError::new(Reason::Timeout, error.to_string());
            let cause = json!({"reason": "ResourceVersionTooLarge", "message": "Too large resource version"});
            timeout.details = Some(json!({"causes": [cause], "retryAfterSeconds": 1}));
            timeout
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn continue_tokens_are_read_back_and_others_refused() {
        let token = Continue {
            revision: 7,
            after: "default/web".to_string(),
        };
        assert_eq!(Continue::decode(&token.encode()), Some(token));

        for invalid in ["", "x", "eyJ2IjoibWV0YS5rOHMuaW8vdjEifQ", "////"] {
            assert_eq!(Continue::decode(invalid), None, "{invalid}");
        }
    }
}
