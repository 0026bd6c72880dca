//! The `scale` subresource of kinds that the controllers do not watch, such as custom and aggregated ones.
//!
//! A plan lists the scales that it depends on, and uses their last known values. They are read again outside
//! the work queue, so that an extension that hangs delays no workload.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use futures::channel::mpsc::UnboundedReceiver;
use futures::{Stream, StreamExt as _};
use jiff::{SignedDuration, Timestamp};
use kube::api::{Patch, PatchParams};
use kube::core::{Request, Status};
use serde_json::{Value, json};
use svcnet_model::meta;
use svcnet_model::read::{self, discovery};
use svcnet_runtime::reason;

use crate::clock::Step;

/// How often a scale is read if nothing else changes: the resync period of Kubernetes' disruption controller.
const REFRESH_INTERVAL: SignedDuration = SignedDuration::from_secs(30);
/// The minimum time between two reads of one scale.
const REFRESH_INTERVAL_MIN: SignedDuration = SignedDuration::from_secs(1);
/// How long an unused scale stays cached.
const RETENTION: SignedDuration = SignedDuration::from_mins(5);
const TIMEOUT: Duration = Duration::from_secs(5);
const PARALLEL_MAX: usize = 32;

/// The object that an owner reference or a `scaleTargetRef` refers to.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Target {
    pub(crate) namespace: String,
    pub(crate) api_version: String,
    pub(crate) kind: String,
    pub(crate) name: String,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Scale {
    pub(crate) uid: String,
    pub(crate) revision: String,
    pub(crate) replicas: i32,
}

/// A scale, or why it is unknown.
pub(crate) type ScaleResult = Result<Scale, ReadError>;

/// Why a scale cannot be read, as a message for users.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ReadError(pub(crate) String);

impl fmt::Display for ReadError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

#[derive(Debug, Default)]
pub(crate) struct Scales {
    entries: BTreeMap<Target, Entry>,
}

#[derive(Debug, Default)]
struct Entry {
    result: Option<ScaleResult>,
    requested: Timestamp,
    is_in_flight: bool,
}

/// Whether and when to read a scale that a plan depends on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Refresh {
    pub(crate) reads_now: bool,
    /// When to plan again.
    pub(crate) requeue_at: Timestamp,
}

impl Scales {
    /// `None` until the first read has finished.
    pub(crate) fn get(&self, target: &Target) -> Option<&ScaleResult> {
        self.entries.get(target)?.result.as_ref()
    }

    /// Schedules a read. Each plan triggers one, because the cause of the plan may also have changed the
    /// scale.
    pub(crate) fn refresh(&mut self, target: &Target, now: Timestamp) -> Refresh {
        let entry = self.entries.entry(target.clone()).or_default();
        let is_recent = now.duration_since(entry.requested).abs() < REFRESH_INTERVAL_MIN;
        let reads_now = !is_recent && !entry.is_in_flight;
        if reads_now {
            entry.requested = now;
            entry.is_in_flight = true;
        }

        let delay = if reads_now {
            REFRESH_INTERVAL
        } else {
            REFRESH_INTERVAL_MIN
        };
        Refresh {
            reads_now,
            requeue_at: now.saturating_add(delay).unwrap_or(now),
        }
    }

    /// Stores a reading, and returns whether plans would differ. The revision and the text of a failure may
    /// change with each read, and do not count.
    pub(crate) fn store(&mut self, target: Target, result: ScaleResult) -> bool {
        let entry = self.entries.entry(target).or_default();
        let is_same = match (&entry.result, &result) {
            (Some(Ok(old)), Ok(new)) => old.uid == new.uid && old.replicas == new.replicas,
            (Some(Err(_)), Err(_)) => true,
            _ => false,
        };

        entry.result = Some(result);
        entry.is_in_flight = false;
        !is_same
    }

    pub(crate) fn shift_timers(&mut self, step: Step) {
        step.shift(self.entries.values_mut().map(|entry| &mut entry.requested));
    }

    pub(crate) fn expire(&mut self, now: Timestamp) {
        self.entries
            .retain(|_, entry| entry.is_in_flight || now.duration_since(entry.requested) < RETENTION);
    }
}

/// Reads the scale of each target that arrives.
pub(crate) fn read_scales(
    client: kube::Client,
    targets: UnboundedReceiver<Target>,
) -> impl Stream<Item = (Target, ScaleResult)> {
    let reads = targets.map(move |target| {
        let client = client.clone();
        async move {
            let result = request_scale(&client, &target, None).await;
            (target, result.map_err(|error| ReadError(error_message(&error))))
        }
    });
    reads.buffer_unordered(PARALLEL_MAX)
}

/// Sets the replicas, unless the object has changed since `scale.revision`.
pub(crate) async fn write(
    client: &kube::Client,
    target: &Target,
    scale: &Scale,
) -> Result<Scale, kube::Error> {
    let patch = json!({
        "metadata": {"resourceVersion": scale.revision},
        "spec": {"replicas": scale.replicas},
    });
    request_scale(client, target, Some(patch)).await
}

/// The text of an error for users.
pub(crate) fn error_message(error: &kube::Error) -> String {
    match error {
        kube::Error::Api(status) => status.message.clone(),
        other => reason(other),
    }
}

async fn request_scale(
    client: &kube::Client,
    target: &Target,
    patch: Option<Value>,
) -> Result<Scale, kube::Error> {
    let response = async {
        let collection = Request::new(collection(client, target).await?);
        let request = match patch {
            Some(patch) => collection.patch_subresource(
                "scale",
                &target.name,
                &PatchParams::default(),
                &Patch::Merge(patch),
            ),
            None => collection.get_subresource("scale", &target.name),
        };
        let request = request.map_err(kube::Error::BuildRequest)?;
        client.request::<Value>(request).await
    };

    let Ok(scale) = tokio::time::timeout(TIMEOUT, response).await else {
        let reason = format!(
            "no response for the scale of {} {:?} within {} s",
            target.kind,
            target.name,
            TIMEOUT.as_secs()
        );
        return Err(failure(504, &reason));
    };

    let scale = scale?;
    let replicas = read::workload::Scale::of(&scale).replicas;
    Ok(Scale {
        uid: meta::uid(&scale).to_string(),
        revision: meta::resource_version(&scale).to_string(),
        replicas: i32::try_from(replicas.max(0)).unwrap_or(i32::MAX),
    })
}

/// The path of the target's collection. It is always namespaced, so that a tenant cannot reach other objects.
async fn collection(client: &kube::Client, target: &Target) -> Result<String, kube::Error> {
    let (group, mut prefix) = match target.api_version.split_once('/') {
        Some((group, version)) if is_segment(group) && is_segment(version) => {
            (group, format!("/apis/{group}/{version}"))
        }
        None if is_segment(&target.api_version) => ("", format!("/api/{}", target.api_version)),
        _ => return Err(no_match(target)),
    };

    if !is_segment(&target.name) {
        return Err(failure(
            400,
            &format!("{:?} is not the name of an object", target.name),
        ));
    }

    let mut list = discover(client, &prefix).await?;
    // The referenced version may no longer be served, so fall back to the preferred one.
    if list.is_null() && !group.is_empty() {
        let versions = discover(client, &format!("/apis/{group}")).await?;
        let preferred = discovery::preferred_version(&versions).ok_or_else(|| no_match(target))?;
        prefix = format!("/apis/{group}/{preferred}");
        list = discover(client, &prefix).await?;
    }

    let plural = discovery::resources(&list)
        .filter(|resource| resource.kind == target.kind)
        .map(|resource| resource.name)
        .find(|name| is_segment(name))
        .ok_or_else(|| no_match(target))?;

    let subresource = format!("{plural}/scale");
    if !discovery::resources(&list).any(|resource| resource.name == subresource) {
        let resource = format!("{plural}.{group}");
        let reason = format!(
            "{} does not implement the scale subresource",
            resource.trim_end_matches('.')
        );
        return Err(failure(404, &reason));
    }

    Ok(format!("{prefix}/namespaces/{}/{plural}", target.namespace))
}

/// A discovery document, or null if there is none.
async fn discover(client: &kube::Client, path: &str) -> Result<Value, kube::Error> {
    let request = http::Request::get(path)
        .body(Vec::new())
        .map_err(kube::Error::HttpError)?;
    match client.request(request).await {
        Err(kube::Error::Api(status)) if status.code == 404 => Ok(Value::Null),
        other => other,
    }
}

/// Whether a text from a user's object is one segment of a URL's path, without escaping.
fn is_segment(text: &str) -> bool {
    let is_plain = text
        .chars()
        .all(|c| c.is_ascii_alphanumeric() || "-._:".contains(c));
    is_plain && !matches!(text, "" | "." | "..")
}

fn no_match(target: &Target) -> kube::Error {
    let reason = format!(
        "no matches for kind {:?} in version {:?}",
        target.kind, target.api_version
    );
    failure(404, &reason)
}

fn failure(code: u16, message: &str) -> kube::Error {
    kube::Error::Api(Status::failure(message, "FailedGetScale").with_code(code).boxed())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(second: i64) -> Timestamp {
        Timestamp::from_second(1000 + second).unwrap()
    }

    #[test]
    fn a_scale_has_one_read_in_flight_and_at_most_one_per_second() {
        let target = Target {
            namespace: "default".to_string(),
            api_version: "example.com/v1".to_string(),
            kind: "Fleet".to_string(),
            name: "a".to_string(),
        };
        let mut scales = Scales::default();

        assert!(scales.refresh(&target, at(0)).reads_now);
        assert!(!scales.refresh(&target, at(3)).reads_now);
        assert!(scales.store(target.clone(), Err(ReadError("down".to_string()))));
        assert_eq!(scales.refresh(&target, at(4)).requeue_at, at(34));
        assert!(!scales.store(target.clone(), Err(ReadError("still down".to_string()))));
        assert_eq!(scales.refresh(&target, at(4)).requeue_at, at(5));

        scales.expire(at(4) + RETENTION);
        assert_eq!(scales.get(&target), None);
    }

    #[test]
    fn a_reference_cannot_leave_its_path() {
        assert!(is_segment("fleet-1.example.com"));
        for text in ["", "..", "a/b", "a?b", "a%2Fb", "a#b", "a b"] {
            assert!(!is_segment(text), "{text}");
        }
    }
}
