//! Defaults of a Pod and of pod templates (pkg/apis/core/v1, SetDefaults_Pod and others), as far as clients
//! show them.

use serde_json::{Map, Value, json};

use super::{app_armor, disabled, generations, resources, volumes};
use crate::rules::{Fields, ensure_object, objects, set_default};
use crate::wellknown::ANNOTATION_MIRROR;

pub(super) fn default(new: &mut Value, old: Option<&Value>) {
    let is_mirror = new["metadata"]["annotations"].has(ANNOTATION_MIRROR);
    let spec = ensure_object(new, "spec");
    default_spec(spec);
    set_default(spec, "enableServiceLinks", true);

    // As `Convert_v1_Pod_To_core_Pod` does. A stored value stays, so that a status write leaves the spec alone.
    if let Some(grace) = spec.get_mut("terminationGracePeriodSeconds")
        && grace.as_i64().is_some_and(i64::is_negative)
        && old.is_none_or(|old| old["spec"]["terminationGracePeriodSeconds"] != *grace)
    {
        *grace = 1.into();
    }

    match old {
        // As the admission plugin ServiceAccount does.
        None if is_mirror => {}
        None => set_default(spec, "serviceAccountName", "default"),
        Some(old) => {
            if let Some(name) = old["spec"].get("serviceAccountName") {
                set_default(spec, "serviceAccountName", name.clone());
            }
        }
    }

    for list in ["containers", "initContainers"] {
        objects(spec.get_mut(list)).for_each(resources::default_requests);
    }
    for volume in objects(spec.get_mut("volumes")) {
        default_image_volume(volume);
        default_ephemeral_volume(volume);
    }

    // Adding limits or requests to a stored pod would look like a resize to the kubelet.
    if old.is_none_or(|old| resources::missing_pod_limits(&old["spec"]).is_empty()) {
        for (name, amount) in resources::missing_pod_limits(&new["spec"]) {
            ensure_object(&mut new["spec"]["resources"], "limits").insert(name, amount.to_string().into());
        }
    }
    if old.is_none_or(|old| resources::missing_pod_requests(&old["spec"]).is_empty()) {
        for (name, amount) in resources::missing_pod_requests(&new["spec"]) {
            ensure_object(&mut new["spec"]["resources"], "requests").insert(name, amount.to_string().into());
        }
    }

    if new["spec"]["hostNetwork"] == true && old.is_none_or(|old| host_ports_are_set(&old["spec"])) {
        default_host_ports(&mut new["spec"]);
    }
    if old.is_none() {
        app_armor::copy_annotations(new);
    }

    let class = resources::qos_class(&new["spec"]);
    let status = ensure_object(new, "status");
    set_default(status, "phase", "Pending");
    disabled::drop_from_status(status);

    match old {
        // Admission may change the resources, and then applies the defaults again.
        None => {
            status.insert("qosClass".to_string(), class.into());
        }
        Some(old) => generations::preserve(status, &old["status"]),
    }
}

/// Sets the defaults that also apply to pod templates (`SetDefaults_PodSpec`). The remaining defaults are set
/// when a Pod is created.
pub(super) fn default_spec(spec: &mut Map<String, Value>) {
    disabled::drop_from_spec(spec);
    set_default(spec, "restartPolicy", "Always");
    set_default(spec, "dnsPolicy", "ClusterFirst");
    set_default(spec, "schedulerName", "default-scheduler");
    set_default(spec, "terminationGracePeriodSeconds", 30);
    set_default(spec, "securityContext", json!({}));

    // `serviceAccount` is the deprecated name of `serviceAccountName`.
    if let Some(name) = spec.get("serviceAccount").cloned() {
        set_default(spec, "serviceAccountName", name);
    }

    for list in ["containers", "initContainers", "ephemeralContainers"] {
        objects(spec.get_mut(list)).for_each(default_container);
    }
    objects(spec.get_mut("volumes")).for_each(volumes::default);
}

/// With the host's network, container ports are host ports, which schedulers take into account
/// (`defaultHostNetworkPorts`).
fn default_host_ports(spec: &mut Value) {
    for list in ["containers", "initContainers"] {
        let containers = spec.objects_mut(list);
        for port in containers.flat_map(|container| objects(container.get_mut("ports"))) {
            let number = port.get("containerPort").cloned().unwrap_or_default();
            let is_unset = port
                .get("hostPort")
                .is_none_or(|host| host.is_null() || *host == 0);
            if is_unset && !number.is_null() {
                port.insert("hostPort".to_string(), number);
            }
        }
    }
}

/// Whether a stored pod has its host ports. Earlier versions did not set them, and ports cannot change.
fn host_ports_are_set(spec: &Value) -> bool {
    ["containers", "initContainers"]
        .into_iter()
        .flat_map(|list| spec.list(list))
        .flat_map(|container| container.list("ports"))
        .all(|port| port.number("hostPort") != 0)
}

fn default_container(container: &mut Map<String, Value>) {
    set_default(container, "terminationMessagePath", "/dev/termination-log");
    set_default(container, "terminationMessagePolicy", "File");
    set_default(container, "resources", json!({}));

    let image = container.get("image").and_then(Value::as_str).unwrap_or_default();
    if !image.is_empty() {
        let policy = pull_policy(image);
        set_default(container, "imagePullPolicy", policy);
    }

    for port in objects(container.get_mut("ports")) {
        set_default(port, "protocol", "TCP");
    }

    for variable in objects(container.get_mut("env")) {
        if let Some(source) = variable.get_mut("valueFrom").and_then(Value::as_object_mut) {
            volumes::default_field_reference(source);
        }
    }

    for name in ["livenessProbe", "readinessProbe", "startupProbe"] {
        if let Some(probe) = container.get_mut(name).and_then(Value::as_object_mut) {
            set_default(probe, "timeoutSeconds", 1);
            set_default(probe, "periodSeconds", 10);
            set_default(probe, "successThreshold", 1);
            set_default(probe, "failureThreshold", 3);
            if let Some(get) = probe.get_mut("httpGet").and_then(Value::as_object_mut) {
                set_default(get, "path", "/");
                set_default(get, "scheme", "HTTP");
            }
        }
    }
}

/// Templates do not get this default: it would replace the pods of stored workloads.
fn default_image_volume(volume: &mut Map<String, Value>) {
    if let Some(source) = volume.get_mut("image").and_then(Value::as_object_mut) {
        let reference = source.get("reference").and_then(Value::as_str);
        let policy = pull_policy(reference.unwrap_or_default());
        set_default(source, "pullPolicy", policy);
    }
}

/// Templates do not get these defaults either.
fn default_ephemeral_volume(volume: &mut Map<String, Value>) {
    let template = volume
        .get_mut("ephemeral")
        .and_then(|source| source.get_mut("volumeClaimTemplate"));
    if let Some(template) = template
        && template.is_object()
    {
        // Go never omits the metadata, and an update cannot add it.
        ensure_object(template, "metadata");
        set_default(ensure_object(template, "spec"), "volumeMode", "Filesystem");
    }
}

fn pull_policy(image: &str) -> &'static str {
    if is_latest(image) {
        "Always"
    } else {
        "IfNotPresent"
    }
}

/// Whether an image has no digest, and the tag `latest` or none.
fn is_latest(image: &str) -> bool {
    if image.contains('@') {
        return false;
    }

    let name = image.rsplit('/').next().unwrap_or(image);
    name.split_once(':').is_none_or(|(_, tag)| tag == "latest")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pod_with_ports(host_network: bool) -> Value {
        let ports = json!([{"containerPort": 80}, {"containerPort": 53, "hostPort": 53}]);
        json!({"spec": {"hostNetwork": host_network, "containers": [{"name": "c", "ports": ports}]}})
    }

    fn host_ports(pod: &Value) -> Vec<i64> {
        let ports = pod["spec"]["containers"][0].list("ports");
        ports.iter().map(|port| port.number("hostPort")).collect()
    }

    #[test]
    fn ports_in_the_host_network_are_host_ports() {
        let mut host = pod_with_ports(true);
        let mut other = pod_with_ports(false);
        default(&mut host, None);
        default(&mut other, None);

        assert_eq!(host_ports(&host), [80, 53]);
        assert_eq!(host_ports(&other), [0, 53]);

        // A pod stored without them keeps its ports, which cannot change.
        let mut stored = pod_with_ports(true);
        default(&mut stored, Some(&pod_with_ports(true)));
        assert_eq!(host_ports(&stored), [0, 53]);

        // Sending the original again changes nothing.
        let mut reapplied = pod_with_ports(true);
        default(&mut reapplied, Some(&host));
        assert_eq!(host_ports(&reapplied), [80, 53]);
    }

    #[test]
    fn fields_of_disabled_features_are_dropped() {
        let mut pod = json!({
            "spec": {
                "schedulingGroup": {"podGroupName": "g"},
                "volumes": [{
                    "name": "v",
                    "projected": {"sources": [{"podCertificate": {"keyType": "ED25519"}}]},
                }],
            },
            "status": {
                "nodeAllocatableResourceClaimStatuses": [{"resourceClaimName": "c"}],
                "containerStatuses": [{"volumeMounts": [{"name": "v", "volumeStatus": {"image": {}}}]}],
            },
        });
        default(&mut pod, None);

        assert!(!pod["spec"].has("schedulingGroup"));
        assert_eq!(pod["spec"]["volumes"][0]["projected"]["sources"], json!([{}]));
        assert!(!pod["status"].has("nodeAllocatableResourceClaimStatuses"));
        assert_eq!(
            pod["status"]["containerStatuses"][0]["volumeMounts"],
            json!([{"name": "v"}])
        );
    }

    #[test]
    fn an_image_volume_has_the_pull_policy_of_its_tag() {
        for (reference, policy) in [("data", "Always"), ("data:1", "IfNotPresent")] {
            let mut pod = json!({"spec": {"volumes": [{"name": "v", "image": {"reference": reference}}]}});
            default(&mut pod, None);
            assert_eq!(pod["spec"]["volumes"][0]["image"]["pullPolicy"], policy);
        }
    }

    #[test]
    fn pod_level_requests_default_to_those_of_the_containers_or_the_limits() {
        let submitted = json!({
            "spec": {
                "resources": {"limits": {"cpu": "2", "memory": "1Gi"}},
                "containers": [
                    {"resources": {"requests": {"cpu": "500m"}}},
                    {"resources": {"limits": {"cpu": "1"}}},
                ],
            },
        });
        let mut new = submitted.clone();
        default(&mut new, None);

        assert_eq!(
            new["spec"]["resources"]["requests"],
            json!({"cpu": "1500m", "memory": "1Gi"})
        );

        let mut updated = submitted.clone();
        default(&mut updated, Some(&submitted));
        assert_eq!(updated["spec"]["resources"], submitted["spec"]["resources"]);
    }

    #[test]
    fn pod_level_huge_pages_default_to_those_of_the_containers() {
        let container = json!({"resources": {"limits": {"cpu": "1", "hugepages-2Mi": "2Mi"}}});
        let spec = json!({"resources": {"requests": {"cpu": "3"}}, "containers": [container, container]});
        let submitted = json!({"spec": spec});
        let mut new = submitted.clone();
        default(&mut new, None);

        assert_eq!(
            new["spec"]["resources"],
            json!({"limits": {"hugepages-2Mi": "4Mi"}, "requests": {"cpu": "3", "hugepages-2Mi": "4Mi"}})
        );

        let mut updated = submitted.clone();
        default(&mut updated, Some(&submitted));
        assert_eq!(updated["spec"]["resources"], submitted["spec"]["resources"]);
    }

    #[test]
    fn a_write_without_observed_generations_keeps_them() {
        let old = json!({
            "status": {
                "observedGeneration": 2,
                "conditions": [
                    {"type": "Ready", "observedGeneration": 2},
                    {"type": "Initialized", "observedGeneration": 1},
                ],
            },
        });
        let mut new = json!({
            "status": {
                "conditions": [
                    {"type": "Initialized"},
                    {"type": "Ready", "observedGeneration": 3},
                    {"type": "Other"},
                ],
            },
        });
        default(&mut new, Some(&old));

        let conditions = new["status"].list("conditions").iter();
        let generations: Vec<i64> = conditions
            .map(|condition| condition.number("observedGeneration"))
            .collect();

        assert_eq!(generations, [1, 3, 0]);
        assert_eq!(new["status"]["observedGeneration"], 2);
    }

    #[test]
    fn a_mirror_pod_has_an_account_only_if_an_earlier_release_stored_one() {
        let mut pod = json!({"metadata": {"annotations": {ANNOTATION_MIRROR: "hash"}}});
        default(&mut pod, None);
        assert!(!pod["spec"].has("serviceAccountName"));

        default(
            &mut pod,
            Some(&json!({"spec": {"serviceAccountName": "default"}})),
        );
        assert_eq!(pod["spec"]["serviceAccountName"], "default");
    }
}
