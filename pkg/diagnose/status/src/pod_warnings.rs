//! The warning Events about pods. Only they say why a sandbox fails. They also keep the reason for rejecting
//! a running pod, which the kubelet may drop from its status once the containers have exited.

use std::collections::HashMap;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Event;
use svcnet_model::types::Pod;

pub(crate) const PATH: &str = "/api/v1/events?fieldSelector=involvedObject.kind%3DPod,type%3DWarning";

#[derive(Debug, Clone, Default)]
pub(crate) struct PodWarnings {
    /// A pod's name may have been that of an earlier pod.
    by_uid: HashMap<String, Vec<PodWarning>>,
    pub(crate) read_at: Timestamp,
}

#[derive(Debug, Clone)]
pub(crate) struct PodWarning {
    pub(crate) reason: String,
    pub(crate) message: String,
    pub(crate) count: i64,
    /// The first and the last occurrence, by the clock of the pod's node.
    pub(crate) first: Timestamp,
    pub(crate) last: Timestamp,
}

impl PodWarnings {
    pub(crate) fn new(events: Vec<Event>, read_at: Timestamp) -> Self {
        let mut by_uid: HashMap<_, Vec<_>> = HashMap::new();
        for event in events {
            if let Some((uid, last)) = event.involved_object.uid.zip(event.last_timestamp) {
                by_uid.entry(uid).or_default().push(PodWarning {
                    reason: event.reason.unwrap_or_default(),
                    message: event.message.unwrap_or_default(),
                    count: event.count.unwrap_or(1).into(),
                    first: event.first_timestamp.map_or(last.0, |time| time.0),
                    last: last.0,
                });
            }
        }
        Self { by_uid, read_at }
    }

    pub(crate) fn of(&self, pod: &Pod) -> &[PodWarning] {
        let found = pod.metadata.uid.as_ref().and_then(|uid| self.by_uid.get(uid));
        found.map_or(&[], Vec::as_slice)
    }
}
