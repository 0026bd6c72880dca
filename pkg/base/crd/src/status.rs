//! The status of a definition: its accepted names and its conditions.

use serde_json::{Value, json};
use svcnet_api::Fields;

use crate::definition::approval::Approval;
use crate::definition::conversion::ca_bundle_error;
use crate::definition::{Definition, Names, is_condition_true};

/// The complete status that a definition should have. `others_of_group` are the other definitions of its
/// group, whose accepted names are unavailable. `now` is an RFC 3339 timestamp, for conditions whose status
/// changes.
///
/// Conditions of other types and `storedVersions` are kept. Applied to its own result, it changes nothing.
pub fn desired(definition: &Value, others_of_group: &[&Definition], now: &str) -> Value {
    let mut status = definition["status"].as_object().cloned().unwrap_or_default();
    let mut conditions = Conditions {
        all: definition["status"].list("conditions").to_vec(),
        now,
    };

    if let Some((approval, message)) = Approval::of(definition) {
        let reason = match approval {
            Approval::Approved => "ApprovedAnnotation",
            Approval::Bypassed => "UnapprovedAnnotation",
            Approval::Missing => "MissingAnnotation",
            Approval::Invalid => "InvalidAnnotation",
        };
        let is_true = approval == Approval::Approved;
        conditions.set("KubernetesAPIApprovalPolicyConformant", is_true, reason, &message);
    }

    let mut accepted = Names::of(&definition["status"]["acceptedNames"]);
    let conflict = accept_names(
        &Names::of(&definition["spec"]["names"]),
        &mut accepted,
        others_of_group,
    );

    match &conflict {
        Some(conflict) => conditions.set("NamesAccepted", false, conflict.reason, &conflict.message),
        None => conditions.set("NamesAccepted", true, "NoConflicts", "no conflicts found"),
    }

    // An established definition stays established, under the names that were accepted earlier.
    if !conditions.is_true("Established") {
        if conflict.is_some() {
            conditions.set("Established", false, "NotAccepted", "not all names are accepted");
        } else if ca_bundle_error(&definition["spec"]).is_some() {
            let message = "The conversion webhook CABundle is invalid";
            conditions.set("Established", false, "InvalidCABundle", message);
        } else {
            let message = "the initial names have been accepted";
            conditions.set("Established", true, "InitialNamesAccepted", message);
        }
    }

    let metadata = &definition["metadata"];
    if metadata.has("deletionTimestamp") {
        let has_finalizer = metadata
            .list("finalizers")
            .iter()
            .any(|name| name == CLEANUP_FINALIZER);

        if has_finalizer {
            let message = "CustomResource deletion is in progress";
            conditions.set("Terminating", true, "InstanceDeletionInProgress", message);
        } else if conditions.is_true("Established") {
            let message = "removed all instances";
            conditions.set("Terminating", false, "InstanceDeletionCompleted", message);
        } else {
            let message = "resource was never established";
            conditions.set("Terminating", false, "NeverEstablished", message);
        }
    }

    status.insert("acceptedNames".to_string(), accepted.to_value());
    status.insert("conditions".to_string(), conditions.all.into());

    status.into()
}

/// The finalizer that keeps a definition until its objects are deleted.
pub const CLEANUP_FINALIZER: &str = "customresourcecleanup.apiextensions.k8s.io";

/// The reason and message of a `NamesAccepted` condition that is false.
struct NameConflict {
    reason: &'static str,
    message: String,
}

/// Accepts the requested names that are free, and returns the last conflict.
fn accept_names(requested: &Names, accepted: &mut Names, others: &[&Definition]) -> Option<NameConflict> {
    let mut conflict = None;

    for (reason, requested, accepted) in [
        ("PluralConflict", &requested.plural, &mut accepted.plural),
        ("SingularConflict", &requested.singular, &mut accepted.singular),
    ] {
        if requested != accepted && is_resource_taken(requested, others) {
            conflict = Some(NameConflict {
                reason,
                message: in_use_message(requested),
            });
        } else {
            accepted.clone_from(requested);
        }
    }

    let mut problems: Vec<String> = Vec::new();
    for name in &requested.short_names {
        if !accepted.short_names.contains(name) && is_resource_taken(name, others) {
            problems.push(in_use_message(name));
        }
    }

    if problems.is_empty() {
        accepted.short_names.clone_from(&requested.short_names);
    } else {
        conflict = Some(NameConflict {
            reason: "ShortNamesConflict",
            message: svcnet_api::field::aggregate(&problems),
        });
    }

    for (reason, requested, accepted) in [
        ("KindConflict", &requested.kind, &mut accepted.kind),
        ("ListKindConflict", &requested.list_kind, &mut accepted.list_kind),
    ] {
        if requested != accepted && is_kind_taken(requested, others) {
            conflict = Some(NameConflict {
                reason,
                message: in_use_message(requested),
            });
        } else {
            accepted.clone_from(requested);
        }
    }

    accepted.categories.clone_from(&requested.categories);
    conflict
}

fn is_resource_taken(name: &String, others: &[&Definition]) -> bool {
    others.iter().any(|other| {
        let taken = &other.accepted;
        taken.plural == *name || taken.singular == *name || taken.short_names.contains(name)
    })
}

fn is_kind_taken(name: &str, others: &[&Definition]) -> bool {
    others
        .iter()
        .any(|other| other.accepted.kind == name || other.accepted.list_kind == name)
}

fn in_use_message(name: &str) -> String {
    format!("\"{name}\" is already in use")
}

struct Conditions<'a> {
    all: Vec<Value>,
    now: &'a str,
}

impl Conditions<'_> {
    fn is_true(&self, type_: &str) -> bool {
        is_condition_true(&self.all, type_)
    }

    fn set(&mut self, type_: &str, is_true: bool, reason: &str, message: &str) {
        let status = if is_true { "True" } else { "False" };
        let mut condition = json!({
            "type": type_,
            "status": status,
            "reason": reason,
            "message": message,
            "lastTransitionTime": self.now,
        });

        let Some(existing) = self.all.iter_mut().find(|existing| existing["type"] == type_) else {
            self.all.push(condition);
            return;
        };

        if existing["status"] == status && existing.has("lastTransitionTime") {
            condition["lastTransitionTime"] = existing["lastTransitionTime"].take();
        }
        *existing = condition;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::definition::tests::{established_widgets, parse, widgets};

    /// The status of a condition, with its reason.
    #[derive(Debug, PartialEq)]
    enum Condition<'a> {
        True(&'a str),
        False(&'a str),
    }

    fn conditions(status: &Value) -> Vec<Condition<'_>> {
        status
            .list("conditions")
            .iter()
            .map(|condition| match condition.text("status") {
                "True" => Condition::True(condition.text("reason")),
                "False" => Condition::False(condition.text("reason")),
                other => panic!("unexpected status {other:?}"),
            })
            .collect()
    }

    #[test]
    fn free_names_are_accepted_and_the_status_converges() {
        let definition = established_widgets();

        assert_eq!(
            conditions(&definition["status"]),
            [
                Condition::True("NoConflicts"),
                Condition::True("InitialNamesAccepted")
            ]
        );
        assert_eq!(definition["status"]["acceptedNames"], definition["spec"]["names"]);
        assert_eq!(desired(&definition, &[], "later"), definition["status"]);
    }

    #[test]
    fn a_conflict_lasts_until_the_other_definition_is_gone() {
        let mut second = widgets();
        second["spec"]["names"] =
            json!({"plural": "others", "singular": "other", "kind": "Widget", "listKind": "L"});
        second["status"] = desired(&second, &[&parse(&established_widgets())], "first");

        assert_eq!(
            conditions(&second["status"]),
            [Condition::False("KindConflict"), Condition::False("NotAccepted")]
        );
        assert_eq!(
            second["status"]["conditions"][0]["message"],
            "\"Widget\" is already in use"
        );
        assert_eq!(second["status"]["acceptedNames"]["kind"], "");

        let status = desired(&second, &[], "later");
        assert_eq!(
            conditions(&status),
            [
                Condition::True("NoConflicts"),
                Condition::True("InitialNamesAccepted")
            ]
        );
        assert_eq!(status["conditions"][1]["lastTransitionTime"], "later");
    }

    #[test]
    fn an_established_definition_keeps_its_names_in_a_conflict() {
        let mut other = parse(&established_widgets());
        other.accepted.short_names = vec!["a".to_string(), "b".to_string()];
        let mut definition = established_widgets();
        definition["spec"]["names"]["shortNames"] = json!(["a", "b", "c"]);

        let status = desired(&definition, &[&other], "later");
        assert_eq!(
            conditions(&status),
            [
                Condition::False("ShortNamesConflict"),
                Condition::True("InitialNamesAccepted")
            ]
        );
        assert_eq!(status["acceptedNames"], definition["status"]["acceptedNames"]);
    }

    #[test]
    fn approval_ca_bundle_and_deletion_have_conditions() {
        let mut definition = widgets();
        definition["spec"]["group"] = json!("example.k8s.io");
        definition["spec"]["conversion"] = json!({"webhook": {"clientConfig": {"caBundle": "Cg=="}}});
        definition["metadata"] = json!({
            "annotations": {"api-approved.kubernetes.io": "https://example.com/1"},
            "deletionTimestamp": "now",
            "finalizers": [CLEANUP_FINALIZER],
        });

        assert_eq!(
            conditions(&desired(&definition, &[], "now")),
            [
                Condition::True("ApprovedAnnotation"),
                Condition::True("NoConflicts"),
                Condition::False("InvalidCABundle"),
                Condition::True("InstanceDeletionInProgress")
            ]
        );
    }
}
