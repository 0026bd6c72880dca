//! Reports the mode in a condition of the Node and in Events.

use k8s_openapi::api::core::v1::Node;
use svcnet_model::types::ObjectKey;
use svcnet_model::wellknown::CONDITION_PROXY_MODE;
use svcnet_runtime::events::{Recorder, reference};
use svcnet_runtime::{NodeCondition, NodePart};
use tokio::sync::watch;

use super::Choice;
use crate::proxy_mode::Mode;

/// Type of the Node's condition: `True` if the configured mode is in use.
pub const CONDITION: &str = CONDITION_PROXY_MODE;

fn condition(choice: &Choice) -> NodeCondition {
    let (status, reason) = if choice.requested == choice.used {
        ("True", "AsAskedFor")
    } else {
        ("False", "FellBack")
    };
    NodeCondition {
        status: status.to_string(),
        reason: reason.to_string(),
        message: choice.to_string(),
    }
}

/// Maintains the Node's condition, also after changes by other clients.
pub(crate) async fn reconcile_condition(
    client: kube::Client,
    node: String,
    desired: watch::Receiver<Option<Choice>>,
    observed: watch::Receiver<Option<Option<NodeCondition>>>,
) {
    let part = NodePart {
        name: "condition ProxyMode",
        desired,
        observed,
    };

    part.keep(
        client,
        &node,
        |choice: &Choice, observed: &Option<NodeCondition>| {
            condition(choice).plan(CONDITION, observed.as_ref())
        },
    )
    .await;
}

/// Writes an Event for the Node: the mode has changed, or is not the configured one.
pub(crate) fn report_mode(recorder: &Recorder, node: &str, previous: Option<Mode>, choice: &Choice) {
    // The uid is the Node's name, as in Events of kubelets.
    let about = reference::<Node>(&ObjectKey::new("", node), node);
    let message = match previous {
        Some(previous) => format!("{choice}, previously {previous}"),
        None => choice.to_string(),
    };

    if choice.requested == choice.used {
        recorder.normal(about, "ProxyModeChanged", message);
    } else {
        recorder.warning(about, "ProxyModeFallback", message);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fallback_choice() -> Choice {
        Choice {
            requested: Mode::Ipvs,
            used: Mode::Nftables,
            unavailable: vec![(Mode::Ipvs, "not in this kernel".into())],
            relaying: false,
        }
    }

    #[test]
    fn other_nodes_learn_whether_connections_are_relayed() {
        for (used, relaying, expected) in [
            (Mode::Nftables, false, false),
            (Mode::Nftables, true, true),
            (Mode::Userspace, false, true),
        ] {
            for requested in Mode::ALL {
                let choice = Choice {
                    requested,
                    used,
                    relaying,
                    unavailable: vec![(Mode::Userspace, "it is not asked for".into())],
                };

                let patch = condition(&choice).plan(CONDITION, None);
                let node: Node = serde_json::from_value(patch.unwrap()).unwrap();
                assert_eq!(svcnet_model::proxy_mode::relays(&node), expected, "{choice}");
            }
        }
    }

    #[test]
    fn the_condition_says_whether_the_mode_is_as_configured() {
        let condition = condition(&fallback_choice());

        assert_eq!(condition.status, "False");
        assert_eq!(
            condition.message,
            "asked for ipvs, using nftables: no ipvs: not in this kernel"
        );
    }

    #[test]
    fn a_fallback_is_a_warning_about_the_node() {
        let (recorder, mut notices) = Recorder::new("test");

        report_mode(&recorder, "n2", Some(Mode::Userspace), &fallback_choice());
        let notice = notices.try_next().unwrap();

        assert_eq!(notice.about.uid.as_deref(), Some("n2"));
        assert!(notice.is_warning);
        assert_eq!(notice.reason, "ProxyModeFallback");
        let end = "not in this kernel, previously userspace";
        assert!(notice.message.ends_with(end), "{}", notice.message);
    }
}
