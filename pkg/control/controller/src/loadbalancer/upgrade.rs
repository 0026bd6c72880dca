//! Keeps an upgrade from acting on requests that earlier releases ignored or refused.
//!
//! Objects do not record which release handled them. So a request that is unmet when the controller starts
//! counts as an old one, and takes effect only when it changes. That errs on the safe side for a request
//! that changes while no controller runs: the Service stays as it is, and the difference is reported.

use std::collections::{BTreeMap, BTreeSet};

use svcnet_model::types::ObjectKey;

use super::service::LbService;

#[derive(Debug, Default)]
pub(super) struct OldRequests {
    /// The Services whose annotation for Cilium or kube-vip has changed since the start.
    edited: BTreeSet<ObjectKey>,
    /// The Services that were refused the address of a node before the start. Serving them would open ports.
    refused: BTreeSet<ObjectKey>,
    /// The differences that an Event has reported.
    reported: BTreeMap<ObjectKey, String>,
}

impl OldRequests {
    pub(super) fn observe(&mut self, key: &ObjectKey, old: Option<&LbService>, new: Option<&LbService>) {
        let (Some(old), Some(new)) = (old, new) else {
            self.edited.remove(key);
            self.refused.remove(key);
            self.reported.remove(key);
            return;
        };

        if old.annotation != new.annotation {
            self.edited.insert(key.clone());
        }
        if old.node_address != new.node_address || new.record.refusal.is_none() {
            self.refused.remove(key);
        }
    }

    /// Whether the Service must give up addresses that differ from its annotation.
    pub(super) fn follows_annotation(&self, key: &ObjectKey) -> bool {
        self.edited.contains(key)
    }

    pub(super) fn mark_refused(&mut self, key: &ObjectKey) {
        self.refused.insert(key.clone());
    }

    pub(super) fn is_refused(&self, key: &ObjectKey) -> bool {
        self.refused.contains(key)
    }

    /// Records the current difference between a Service's addresses and its annotation. Returns it if it is
    /// new.
    pub(super) fn report<'a>(&mut self, key: &ObjectKey, difference: Option<&'a str>) -> Option<&'a str> {
        let Some(difference) = difference else {
            self.reported.remove(key);
            return None;
        };

        let previous = self.reported.insert(key.clone(), difference.to_string());
        if previous.as_deref() == Some(difference) {
            None
        } else {
            Some(difference)
        }
    }
}
