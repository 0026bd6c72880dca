//! Keeps pods off a new Node until the taint controller has seen its conditions (kube-apiserver's admission
//! plugin `TaintNodesByCondition`).

use serde_json::{Value, json};
use svcnet_api::wellknown::VERSION_SUFFIX;
use svcnet_api::{Fields as _, Kind};

const KEY: &str = "node.kubernetes.io/not-ready";
const EFFECT: &str = "NoSchedule";

pub(super) fn set(kind: &Kind, new: &mut Value) {
    if !kind.group.is_empty() || kind.plural != "nodes" {
        return;
    }
    // An agent registers its Node with the final `Ready` condition.
    if new["status"]["nodeInfo"]
        .text("kubeletVersion")
        .contains(VERSION_SUFFIX)
    {
        return;
    }

    let mut taints = new["spec"].list("taints").to_vec();
    if !taints
        .iter()
        .any(|taint| taint["key"] == KEY && taint["effect"] == EFFECT)
    {
        taints.push(json!({"key": KEY, "effect": EFFECT}));
        new["spec"]["taints"] = taints.into();
    }
}
