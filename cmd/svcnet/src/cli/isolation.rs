//! Connects the policy role with the CNI daemon. Roles do not import each other, so the daemon declares a
//! trait.

use svcnet_cni::isolation::{IsolatedContainer, Isolation};
use svcnet_cni::protocol::PodRef;
use svcnet_policy::attach::{Attacher, Attachment, PodId};
use svcnet_policy::model::ObjectKey;

/// Lets the CNI daemon isolate pods before they start.
#[derive(Debug)]
pub(super) struct PolicyIsolation(pub(super) Attacher);

impl Isolation for PolicyIsolation {
    fn knows(&self, pod: &PodRef) -> bool {
        pod.uid
            .as_ref()
            .is_some_and(|uid| self.0.knows(&object_key(pod), uid))
    }

    fn enforce(&self, subject: IsolatedContainer<'_>) -> Result<(), String> {
        self.0
            .attach(attachment(subject))
            .map_err(|refused| refused.to_string())
    }

    fn release(&self, subject: IsolatedContainer<'_>) {
        self.0.detach(&subject.link());
    }

    fn restore(&self, all: &[IsolatedContainer<'_>]) {
        self.0.restore(all.iter().copied().map(attachment).collect());
    }
}

fn object_key(pod: &PodRef) -> ObjectKey {
    ObjectKey::new(pod.namespace.clone(), pod.name.clone())
}

fn attachment(subject: IsolatedContainer<'_>) -> Attachment {
    Attachment {
        link: subject.link(),
        mac: subject.mac,
        addresses: subject.addresses.to_vec(),
        pod: subject.pod.map(|pod| PodId {
            key: object_key(pod),
            uid: pod.uid.clone(),
            late: subject.late,
        }),
    }
}
