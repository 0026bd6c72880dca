//! Fields of this machine's Node that a role maintains: conditions and annotations.

use k8s_openapi::api::core::v1::Node;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use kube::Api;
use kube::api::{Patch, PatchParams};
use serde::Serialize;
use serde_json::{Value, json};
use svcnet_model::read::node;
use tokio::sync::watch;

use crate::backoff::Backoff;
use crate::{Change, is_policy_denial, reason};

/// The desired and the observed value.
#[derive(Debug)]
pub struct NodePart<D, O> {
    /// The name in log messages, such as "condition ProxyMode".
    pub name: &'static str,
    /// The desired value. `None` until the role has computed it.
    pub desired: watch::Receiver<Option<D>>,
    /// The observed value. `None` if the Node does not exist.
    pub observed: watch::Receiver<Option<O>>,
}

impl<D: Clone, O: Clone> NodePart<D, O> {
    /// Writes the strategic merge patches that `plan` returns, until a sender is dropped. Stops if the
    /// permission is missing, as it is for kube-proxy. A write that an admission policy denies is retried.
    pub async fn keep(mut self, client: kube::Client, node: &str, plan: impl Fn(&D, &O) -> Option<Value>) {
        let nodes = Api::<Node>::all(client);
        let mut backoff = Backoff::default();
        loop {
            let desired = self.desired.borrow_and_update().clone();
            let observed = self.observed.borrow_and_update().clone();

            let mut retry = None;
            if let Some(desired) = desired
                && let Some(observed) = observed
                && let Some(patch) = plan(&desired, &observed)
            {
                let patch = Patch::Strategic(patch);
                // This request also changes annotations, and needs only the permission to write the Node's
                // status.
                match nodes.patch_status(node, &PatchParams::default(), &patch).await {
                    Ok(_) => {
                        backoff.reset();
                    }
                    Err(kube::Error::Api(status)) if status.is_forbidden() && !is_policy_denial(&status) => {
                        let reason = status.message;
                        tracing::info!(reason, "not allowed to write the Node's {}", self.name);
                        return;
                    }
                    Err(error) => {
                        let what = format!("cannot write the Node's {}, retrying", self.name);
                        retry = Some(backoff.failed_quietly(&what, &reason(&error)));
                    }
                }
            }

            tokio::select! {
                changed = self.desired.changed() => if changed.is_err() { return },
                changed = self.observed.changed() => if changed.is_err() { return },
                () = tokio::time::sleep(retry.unwrap_or_default()), if retry.is_some() => {}
            }
        }
    }
}

/// A condition of the Node, without its times.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeCondition {
    pub status: String,
    pub reason: String,
    pub message: String,
}

/// A condition in a strategic merge patch, which keeps the fields that it omits.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct ConditionPatch<'a> {
    #[serde(rename = "type")]
    type_: &'a str,
    status: &'a str,
    reason: &'a str,
    message: &'a str,
    last_heartbeat_time: &'a Time,
    #[serde(skip_serializing_if = "Option::is_none")]
    last_transition_time: Option<&'a Time>,
}

impl NodeCondition {
    pub fn of(node: &Node, type_: &str) -> Option<Self> {
        let condition = node::condition(node, type_)?;
        Some(Self {
            status: condition.status.clone(),
            reason: condition.reason.clone().unwrap_or_default(),
            message: condition.message.clone().unwrap_or_default(),
        })
    }

    /// A patch that replaces `observed`, if that differs.
    pub fn plan(&self, type_: &str, observed: Option<&Self>) -> Option<Value> {
        let desired = Self {
            message: svcnet_text::terminal::printable(&self.message).into_owned(),
            ..self.clone()
        };
        if observed == Some(&desired) {
            return None;
        }

        let now = Time(Timestamp::now());
        let is_transition = observed.is_none_or(|observed| observed.status != self.status);
        let condition = ConditionPatch {
            type_,
            status: &self.status,
            reason: &self.reason,
            message: &desired.message,
            last_heartbeat_time: &now,
            last_transition_time: if is_transition { Some(&now) } else { None },
        };
        Some(json!({ "status": { "conditions": [condition] } }))
    }
}

/// Extracts one Node from a change: `None` if the change concerns other Nodes, `Some(None)` if the Node does
/// not exist.
pub fn one_node<'a>(change: &'a Change<Node>, name: &str) -> Option<Option<&'a Node>> {
    match change {
        Change::Reset(nodes) => Some(nodes.iter().map(AsRef::as_ref).find(|node| is_named(node, name))),
        Change::Apply(node) if is_named(node, name) => Some(Some(node)),
        Change::Delete(node) if is_named(node, name) => Some(None),
        Change::Apply(_) | Change::Delete(_) => None,
    }
}

fn is_named(node: &Node, name: &str) -> bool {
    node.metadata.name.as_deref() == Some(name)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    const TYPE: &str = "PodNetworkReady";

    fn condition(status: &str, message: &str) -> NodeCondition {
        NodeCondition {
            status: status.to_string(),
            reason: "Obstructed".to_string(),
            message: message.to_string(),
        }
    }

    fn is_transition(desired: &NodeCondition, observed: &NodeCondition) -> bool {
        let patch = desired.plan(TYPE, Some(observed)).unwrap();
        patch.pointer("/status/conditions/0/lastTransitionTime").is_some()
    }

    fn node(name: &str) -> Arc<Node> {
        Arc::new(serde_json::from_value(json!({ "metadata": { "name": name } })).unwrap())
    }

    /// Whether the Node `n1` exists after a change. `None` if the change does not affect it.
    fn n1_exists(change: &Change<Node>) -> Option<bool> {
        one_node(change, "n1").map(|node| node.is_some())
    }

    #[test]
    fn a_condition_reads_back_as_written() {
        let desired = condition("False", "a firewall");

        assert!(is_transition(&desired, &condition("True", "a firewall")));
        assert!(!is_transition(&desired, &condition("False", "a route")));
        assert_eq!(desired.plan(TYPE, Some(&desired)), None);

        let node: Node = serde_json::from_value(desired.plan(TYPE, None).unwrap()).unwrap();
        assert_eq!(NodeCondition::of(&node, TYPE), Some(desired));
        assert_eq!(NodeCondition::of(&node, "Ready"), None);
    }

    #[test]
    fn a_change_concerns_one_node_or_others() {
        assert_eq!(n1_exists(&Change::Apply(node("n2"))), None);
        assert_eq!(n1_exists(&Change::Apply(node("n1"))), Some(true));
        assert_eq!(n1_exists(&Change::Delete(node("n1"))), Some(false));
        assert_eq!(
            n1_exists(&Change::Reset(vec![node("n2"), node("n1")])),
            Some(true)
        );
        assert_eq!(n1_exists(&Change::Reset(vec![node("n2")])), Some(false));
    }
}
