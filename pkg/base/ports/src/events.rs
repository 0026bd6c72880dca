//! Events on the objects that wait for a port.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::ObjectReference;
use svcnet_runtime::Context;
use svcnet_runtime::events::Recorder;

use crate::ledger::Refusal;

const REASON: &str = "PortUnavailable";
/// How often an Event is repeated. Events expire after an hour, and get lost while the API is down.
const REPEAT_INTERVAL: Duration = Duration::from_secs(600);
/// The maximum number of objects that get an Event. It is low, because every node writes them.
const EVENTS_MAX: usize = 50;

/// Records an Event when an object begins to wait, and repeats it while it waits.
pub struct WaitingEvents {
    node: String,
    recorder: Recorder,
    /// When each message was last recorded, by the object's UID.
    recorded: BTreeMap<(Option<String>, String), Instant>,
}

impl WaitingEvents {
    /// Starts the writer of the Events. This must be called in the runtime.
    pub fn start(context: &Context) -> Self {
        let (recorder, writer) = Recorder::new("svcnet-ports");
        let node = context.node_name.clone();
        svcnet_runtime::task::spawn(writer.write(context.client.clone(), Some(node.clone())));
        Self {
            node,
            recorder,
            recorded: BTreeMap::new(),
        }
    }

    /// Records the Events that are due. `waiting` has all objects that currently wait.
    pub fn update(&mut self, waiting: Vec<(ObjectReference, &Refusal)>) {
        let before = std::mem::take(&mut self.recorded);
        for (object, refusal) in waiting.into_iter().take(EVENTS_MAX) {
            let message = format!("Node {}: {refusal}", self.node);
            let key = (object.uid.clone(), message.clone());

            let recorded = match before.get(&key) {
                Some(recorded) if recorded.elapsed() < REPEAT_INTERVAL => *recorded,
                _ => {
                    self.recorder.warning(object, REASON, message);
                    Instant::now()
                }
            };
            self.recorded.insert(key, recorded);
        }
    }
}
