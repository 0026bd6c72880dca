//! Delays the start of a pod until the kernel enforces its policies.

use std::net::IpAddr;

use svcnet_model::types::MacAddr;
use tokio::sync::{mpsc, oneshot};

use crate::model::ObjectKey;
use crate::shared::SharedView;

/// A pod's link on this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Attachment {
    /// The host's end of the veth pair: a port of the pods' bridge.
    pub link: String,
    /// The MAC address of the pod's end. `None` turns off the check of source addresses, for runtimes that
    /// change the MAC address.
    pub mac: Option<MacAddr>,
    pub addresses: Vec<IpAddr>,
    /// The pod; `None` if the runtime does not pass it.
    pub pod: Option<PodId>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PodId {
    pub key: ObjectKey,
    /// The pod's uid; `None` for pods that may have no object in the API.
    pub uid: Option<String>,
    #[deprecated = "use `PodId::new` and `awaits_registration`"]
    pub late: bool,
}

/// Why a pod cannot start.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AttachError {
    #[error("waiting for the Pod {0} in the API, which determines its NetworkPolicies")]
    UnknownPod(ObjectKey),
    #[error("this node has not received the cluster's NetworkPolicies yet: see `svcnet status`")]
    NotListed,
    #[error("the NetworkPolicies cannot be programmed: see the agent's log")]
    NotProgrammed,
    #[error("the NetworkPolicy role has stopped")]
    Ended,
}

#[derive(Debug)]
pub(crate) enum Request {
    Attach(Attachment, oneshot::Sender<Result<(), AttachError>>),
    Detach(String),
    Restore(Vec<Attachment>),
}

/// Reports the pods on this node to the role. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Attacher {
    /// The request queue. It is unbounded, but limited by the number of pods that start and stop.
    requests: mpsc::UnboundedSender<Request>,
    view: SharedView,
}

impl Attacher {
    pub(crate) fn new(view: SharedView) -> (Self, mpsc::UnboundedReceiver<Request>) {
        let (requests, receiver) = mpsc::unbounded_channel();
        (Self { requests, view }, receiver)
    }

    /// Whether the API has the pod with this uid. If so, its policies apply as soon as it is attached, even
    /// if it [awaits registration](PodId::awaits_registration).
    pub fn knows(&self, key: &ObjectKey, uid: &str) -> bool {
        let view = self.view.read();
        view.pods
            .get(key)
            .is_some_and(|pod| pod.uids.iter().any(|known| known == uid))
    }

    /// Blocks until the pod is isolated and its source addresses are checked, for at most ten seconds. On
    /// error, the pod is detached again.
    ///
    /// Must not be called from an async runtime thread.
    pub fn attach(&self, attachment: Attachment) -> Result<(), AttachError> {
        let (sender, result) = oneshot::channel();
        let link = attachment.link.clone();
        self.requests
            .send(Request::Attach(attachment, sender))
            .map_err(|_| AttachError::Ended)?;

        let result = result.blocking_recv().unwrap_or(Err(AttachError::Ended));
        if result.is_err() {
            self.detach(&link);
        }
        result
    }

    /// Reports that a pod has terminated, without waiting.
    pub fn detach(&self, link: &str) {
        // Fails if the role has stopped.
        _ = self.requests.send(Request::Detach(link.to_string()));
    }

    /// Reports all attached pods when the CNI daemon starts, without waiting. Links that are not listed are
    /// no longer checked.
    pub fn restore(&self, all: Vec<Attachment>) {
        _ = self.requests.send(Request::Restore(all));
    }
}
