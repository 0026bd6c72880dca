//! Validates Pods, because kubelets would reject an invalid one only when they run it
//! (pkg/apis/core/validation, ValidatePodSpec).
//!
//! Earlier versions stored pods without validation. These remain updatable: an update is not rejected for
//! errors that the stored pod already has.

mod containers;
mod environment;
mod ephemeral;
mod gates;
mod network;
mod os;
mod pod_resources;
mod probes;
mod resize;
mod restart;
mod scheduling;
mod security;
mod volumes;

pub(crate) use self::containers::{may_overcommit, validate_container_resource_name, validate_overhead};
pub(crate) use self::scheduling::{validate_node_selector, validate_toleration};
pub(crate) use self::volumes::validate_host_path;

use serde_json::{Value, json};

use super::default::default;
use crate::field::FieldError;
use crate::names;
use crate::rules::{Checks as _, Field, Fields, check_text, without_preexisting};

pub(super) fn validate(new: &Value, old: Option<&Value>) -> Vec<FieldError> {
    let spec = Field::of(new, "spec");
    let mut errors = Vec::new();
    match old {
        None => {
            errors.extend(validate_spec(&spec));
            errors.extend(volumes::validate_image_references(&spec.get("volumes")));
            errors.extend(volumes::validate_ephemeral_claims(
                &spec.get("volumes"),
                new["metadata"].text("name"),
            ));

            let ephemeral = spec.get("ephemeralContainers");
            if !ephemeral.is_empty() {
                errors.push(ephemeral.forbidden("cannot be set on create"));
            }
            errors.extend(gates::validate_node_name(&spec));
        }
        Some(old) if old["spec"] != new["spec"] => {
            // Earlier versions set fewer defaults. On update, the spec's defaults depend only on the spec.
            let mut defaulted = json!({});
            defaulted["spec"] = old["spec"].clone();
            default(&mut defaulted, Some(old));

            errors.extend(without_preexisting(validate_spec(&spec), || {
                validate_spec(&Field::of(&defaulted, "spec"))
            }));
            errors.extend(gates::validate_change(&spec, &defaulted["spec"]));
            errors.extend(validate_change(&spec, &defaulted["spec"]));
            errors.extend(ephemeral::validate(&spec, &defaulted["spec"]));
        }
        Some(_) => {}
    }

    if let Some(old) = old {
        errors.extend(security::validate_app_armor_change(new, old));
    }

    let status = Field::of(new, "status");
    errors.extend(validate_addresses(&status));
    errors.extend(validate_conditions(&status.get("conditions")));
    if let Some(old) = old {
        errors.extend(validate_nomination(&status.get("nominatedNodeName"), old));
    }
    errors
}

/// Validates the node that a scheduler has reserved for the pod.
fn validate_nomination(node: &Field<'_>, old: &Value) -> Vec<FieldError> {
    if node.is_empty() || node.text() == old["status"].text("nominatedNodeName") {
        return Vec::new();
    }

    let mut errors = node.check(names::dns_subdomain);
    if !old["spec"].text("nodeName").is_empty() {
        errors.push(node.forbidden("may not be set on pods that are already bound to a node"));
    }
    errors
}

/// Validates an update through `pods/resize`.
pub(super) fn validate_resize(new: &Value, old: &Value) -> Vec<FieldError> {
    if let Some(error) = resize::validate_pod(old) {
        return vec![error];
    }

    // Earlier versions set fewer defaults.
    let mut defaulted = old.clone();
    default(&mut defaulted, Some(old));
    let spec = Field::of(new, "spec");
    let mut errors = without_preexisting(validate_spec(&spec), || {
        validate_spec(&Field::of(&defaulted, "spec"))
    });
    errors.extend(resize::validate_change(&spec, &defaulted));
    errors
}

pub(super) fn validate_spec(spec: &Field<'_>) -> Vec<FieldError> {
    let mut errors = volumes::validate(&spec.get("volumes"));
    errors.extend(volumes::validate_device_sources(spec));
    errors.extend(containers::validate(spec));
    errors.extend(environment::validate_files(spec));
    errors.extend(pod_resources::validate(spec));
    errors.extend(
        spec.get("restartPolicy")
            .check_required_one_of(&["Always", "Never", "OnFailure"]),
    );

    errors.extend(spec.get("nodeSelector").check_labels());
    errors.extend(security::validate_pod(spec));
    errors.extend(os::validate(spec));
    errors.extend(scheduling::validate(spec));
    errors.extend(gates::validate(spec));
    errors.extend(spec.get("priorityClassName").check_optional(names::dns_subdomain));
    let preemption = spec.get("preemptionPolicy");
    if preemption.is_set() {
        errors.extend(preemption.check_required_one_of(&["PreemptLowerPriority", "Never"]));
    }

    errors.extend(spec.get("runtimeClassName").check_if_set(names::dns_subdomain));
    errors.extend(validate_overhead(
        &spec.get("overhead"),
        spec.get("overhead").value,
    ));

    errors.extend(network::validate(spec));
    errors.extend(
        spec.get("serviceAccountName")
            .check_optional(names::dns_subdomain),
    );
    errors.extend(spec.get("nodeName").check_optional(names::dns_subdomain));

    let deadline = spec.get("activeDeadlineSeconds");
    if deadline.is_set() && !(1..=i64::from(i32::MAX)).contains(&deadline.number()) {
        errors.push(deadline.invalid("must be between 1 and 2147483647, inclusive"));
    }

    errors
}

/// `validatePodConditions`
fn validate_conditions(conditions: &Field<'_>) -> Vec<FieldError> {
    let mut errors = Vec::new();
    for condition in conditions.items() {
        let generation = condition.get("observedGeneration");
        if generation.number() < 0 {
            errors.push(generation.invalid("must be a non-negative integer"));
        }

        // kube-apiserver capitalises this path.
        let path = condition.path.child("Type");
        errors.extend(check_text(
            &path,
            condition.value.text("type"),
            names::qualified_name,
        ));
    }

    errors
}

fn validate_addresses(status: &Field<'_>) -> Vec<FieldError> {
    let addresses = status.get("podIPs");
    if addresses.is_empty() {
        return status.get("podIP").check_optional(names::ip_address);
    }

    addresses
        .items()
        .flat_map(|address| check_text(&address.path, address.value.text("ip"), names::ip_address))
        .collect()
}

/// Most of a pod's spec is immutable. Unlike in Kubernetes, the node can be set later: without a scheduler,
/// the process that runs the pod reports it.
fn validate_change(spec: &Field<'_>, old: &Value) -> Option<FieldError> {
    if immutable_fields(spec.value, old) == immutable_fields(old, old) {
        return None;
    }

    let detail = "pod updates may not change fields other than `spec.containers[*].image`,\
                  `spec.initContainers[*].image`,`spec.activeDeadlineSeconds`,`spec.tolerations` (only \
                  additions to existing tolerations),`spec.terminationGracePeriodSeconds` (allow it to be \
                  set to 1 if it was previously negative)";
    Some(spec.forbidden(detail))
}

/// The part of `spec` that an update of the stored spec `old` must not change.
fn immutable_fields(spec: &Value, old: &Value) -> Value {
    let mut spec = spec.clone();
    for list in ["containers", "initContainers"] {
        for container in spec.objects_mut(list) {
            container.remove("image");
            // Derived from the image.
            container.remove("imagePullPolicy");
        }
    }

    if let Value::Object(fields) = &mut spec {
        let mutable = [
            "activeDeadlineSeconds",
            "tolerations",
            "terminationGracePeriodSeconds",
            "schedulingGates",
            "ephemeralContainers",
        ];
        fields.retain(|name, value| !(mutable.contains(&name.as_str()) || value.is_null()));
        if old.text("nodeName").is_empty() {
            fields.remove("nodeName");
        }
        if gates::is_gated(old) {
            gates::remove_node_constraints(fields);
        }
    }

    spec
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::KIND;
    use super::*;

    fn pod(spec: Value) -> Value {
        let mut pod = json!({"metadata": {"name": "web", "namespace": "default"}, "spec": spec});
        (KIND.default)(&mut pod, None);
        pod
    }

    fn errors(new: &Value, old: Option<&Value>) -> Vec<String> {
        KIND.messages(new, old)
    }

    #[test]
    fn defaults_are_set() {
        let pod =
            pod(json!({"containers": [{"name": "web", "image": "nginx", "ports": [{"containerPort": 80}]}]}));
        assert_eq!(errors(&pod, None), [""; 0]);
        assert_eq!(pod["spec"]["restartPolicy"], "Always");
        assert_eq!(
            pod["status"],
            json!({"phase": "Pending", "qosClass": "BestEffort"})
        );

        let container = &pod["spec"]["containers"][0];
        assert_eq!(container["imagePullPolicy"], "Always");
        assert_eq!(container["ports"][0]["protocol"], "TCP");

        let mut reapplied = pod.clone();
        (KIND.default)(&mut reapplied, Some(&pod));
        assert_eq!(reapplied, pod);
    }

    #[test]
    fn pods_without_the_defaults_of_today_can_be_changed() {
        let spec = json!({
            "containers": [{
                "name": "a",
                "image": "i",
                "env": [{"name": "A", "valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}}],
            }],
            "volumes": [{"name": "v", "configMap": {"name": "c"}}],
        });
        let old = json!({"metadata": {"name": "web", "namespace": "default"}, "spec": spec});
        let mut labelled = old.clone();
        labelled["metadata"]["labels"] = json!({"a": "b"});
        (KIND.default)(&mut labelled, Some(&old));

        assert_eq!(errors(&labelled, Some(&old)), [""; 0]);

        labelled["spec"]["volumes"][0]["configMap"]["name"] = json!("other");
        assert_eq!(errors(&labelled, Some(&old)).len(), 1);
    }

    #[test]
    fn invalid_pods_are_rejected() {
        for (spec, expected) in [
            (json!({}), "spec.containers: Required value"),
            (
                json!({"containers": [{"name": "a"}]}),
                "spec.containers[0].image: Required value",
            ),
            (
                json!({"containers": [{"name": "a", "image": "i"}, {"name": "a", "image": "i"}]}),
                "spec.containers[1].name: Duplicate value: \"a\"",
            ),
            (
                json!({"containers": [{"name": "a", "image": "i", "ports": [{"containerPort": 70000}]}]}),
                "spec.containers[0].ports[0].containerPort: Invalid value: 70000: must be between 1 and \
                 65535, inclusive",
            ),
            (
                json!({
                    "containers": [{
                        "name": "a",
                        "image": "i",
                        "ports": [{"containerPort": 1, "protocol": "X"}],
                    }],
                }),
                "spec.containers[0].ports[0].protocol: Unsupported value: \"X\": supported values: \"SCTP\", \
                 \"TCP\", \"UDP\"",
            ),
            (
                json!({"containers": [{"name": "a", "image": "i"}], "restartPolicy": "Once"}),
                "spec.restartPolicy: Unsupported value: \"Once\": supported values: \"Always\", \"Never\", \
                 \"OnFailure\"",
            ),
        ] {
            assert_eq!(errors(&pod(spec), None), [expected]);
        }
    }

    /// `refusals.json` has the responses of kube-apiserver 1.34.3 to pods of one container, most of which are
    /// invalid. Rows with `since` have the messages of that version's source.
    #[test]
    fn pods_are_refused_as_in_kubernetes() {
        let rows: Vec<Value> = serde_json::from_str(include_str!("refusals.json")).unwrap();
        let mut differences = Vec::new();

        for row in rows {
            let expected = row.list("errors").iter().filter_map(Value::as_str);
            let mut expected: Vec<String> = expected.map(str::to_string).collect();
            let new = pod(row["spec"].clone());
            let mut found = errors(&new, None);
            expected.sort();
            found.sort();

            if found != expected {
                differences.push(format!(
                    "{}\n  expected {expected:#?}\n  found {found:#?}",
                    row["spec"]
                ));
            }

            let mut labelled = new.clone();
            labelled["metadata"]["labels"] = json!({"a": "b"});
            labelled["spec"]["containers"][0]["image"] = json!("other");
            assert_eq!(
                errors(&labelled, Some(&new)),
                [""; 0],
                "stored by an earlier version: {new}"
            );
        }
        assert!(differences.is_empty(), "{}", differences.join("\n"));
    }

    #[test]
    fn only_the_image_and_the_first_node_can_change() {
        let old = pod(json!({"containers": [{"name": "a", "image": "i:1"}]}));
        let mut new = old.clone();
        new["spec"]["containers"][0]["image"] = json!("i:2");
        new["spec"]["nodeName"] = json!("n1");

        assert_eq!(errors(&new, Some(&old)), [""; 0]);

        let mut moved = new.clone();
        moved["spec"]["nodeName"] = json!("n2");
        let found = errors(&moved, Some(&new));
        assert!(
            found[0].starts_with("spec: Forbidden: pod updates may not change fields other than"),
            "{found:?}"
        );
    }

    /// A pod with one container and an `emptyDir`.
    fn pod_with(container_fields: &Value, spec_fields: &Value) -> Value {
        let mut spec = json!({"containers": [{"name": "a", "image": "i"}], "volumes": [{"name": "v"}]});
        for (name, value) in container_fields.as_object().unwrap() {
            spec["containers"][0][name] = value.clone();
        }
        for (name, value) in spec_fields.as_object().unwrap() {
            spec[name] = value.clone();
        }
        pod(spec)
    }

    #[track_caller]
    fn assert_valid(container: Value, spec: Value) {
        assert_eq!(errors(&pod_with(&container, &spec), None), [""; 0]);
    }

    /// Asserts that the last error of the pod ends with `suffix`.
    #[track_caller]
    fn assert_invalid(container: Value, spec: Value, suffix: &str) {
        let found = errors(&pod_with(&container, &spec), None);
        assert!(
            found.last().is_some_and(|error| error.ends_with(suffix)),
            "{container} {spec}: {found:?}"
        );
    }

    fn container_with_rules(rules: Value) -> Value {
        json!({"restartPolicy": "Never", "restartPolicyRules": rules})
    }

    #[test]
    fn restart_rules_are_validated() {
        let rule = json!({"action": "Restart", "exitCodes": {"operator": "In", "values": [42]}});
        assert_valid(container_with_rules(json!([rule])), json!({}));

        for (container, suffix) in [
            (
                json!({"restartPolicy": "Once"}),
                "supported values: \"Always\", \"Never\", \"OnFailure\"",
            ),
            (
                json!({"restartPolicyRules": [rule]}),
                "must specify restartPolicy when restart rules are used",
            ),
            (
                container_with_rules(json!(vec![&rule; 21])),
                "Too many: 21: must have at most 20 items",
            ),
            (
                container_with_rules(json!([{"action": "Restart"}])),
                "[0].exitCodes: Required value: must be specified",
            ),
            (
                container_with_rules(json!([{"exitCodes": {"operator": "In"}}])),
                "\"Restart\", \"RestartAllContainers\"",
            ),
            (
                container_with_rules(json!([{"action": "Restart", "exitCodes": {}}])),
                "supported values: \"In\", \"NotIn\"",
            ),
        ] {
            assert_invalid(container, json!({}), suffix);
        }
    }

    fn env_from_file(volume: &str, path: &str) -> Value {
        json!({
            "env": [{
                "name": "A",
                "valueFrom": {"fileKeyRef": {"volumeName": volume, "path": path, "key": "A"}},
            }],
        })
    }

    #[test]
    fn environment_files_are_in_an_empty_dir() {
        assert_valid(env_from_file("v", "a.env"), json!({}));

        for (container, suffix) in [
            (env_from_file("v", "../a.env"), "must not contain '..'"),
            (env_from_file("v", ""), "fileKeyRef.path: Required value"),
            (
                env_from_file("w", "a.env"),
                "fileKeyRef.volumeName: Not found: \"w\"",
            ),
        ] {
            assert_invalid(container, json!({}), suffix);
        }

        let host = json!({"volumes": [{"name": "v", "hostPath": {"path": "/etc"}}]});
        assert_invalid(
            env_from_file("v", "a.env"),
            host,
            "referenced volume must be of type emptyDir",
        );
    }

    fn image_volume(source: Value) -> Value {
        json!({"volumes": [{"name": "v", "image": source}]})
    }

    #[test]
    fn hostname_overrides_and_image_volumes_are_validated() {
        assert_valid(json!({}), json!({"hostnameOverride": "a.example"}));
        assert_valid(json!({}), image_volume(json!({"reference": "data"})));

        for (spec, suffix) in [
            (
                json!({"hostnameOverride": "a".repeat(65)}),
                "may not be more than 64 bytes",
            ),
            (
                json!({"hostnameOverride": "a", "hostNetwork": true}),
                "when hostNetwork is true",
            ),
            (
                json!({"hostnameOverride": "a", "setHostnameAsFQDN": true}),
                "when setHostnameAsFQDN is true",
            ),
            (
                image_volume(json!({})),
                "spec.volumes[0].image.reference: Required value",
            ),
            (
                image_volume(json!({"reference": "data", "pullPolicy": "Often"})),
                "\"IfNotPresent\", \"Never\"",
            ),
        ] {
            assert_invalid(json!({}), spec, suffix);
        }
    }

    fn cpu_resources(part: &str, amount: &str) -> Value {
        json!({"resources": {part: {"cpu": amount}}})
    }

    #[test]
    fn containers_fit_into_pod_level_resources() {
        assert_valid(cpu_resources("requests", "1"), cpu_resources("limits", "2"));
        assert_invalid(
            cpu_resources("requests", "2"),
            cpu_resources("requests", "1"),
            "aggregate container requests of 2",
        );
        assert_invalid(
            cpu_resources("limits", "3"),
            cpu_resources("limits", "2"),
            "must be less than or equal to pod limits of 2",
        );

        let storage = json!({"resources": {"requests": {"ephemeral-storage": "1"}}});
        assert_invalid(
            json!({}),
            storage,
            "supported values: \"cpu\", \"hugepages-\", \"memory\"",
        );
    }
}
