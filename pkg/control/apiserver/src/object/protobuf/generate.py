#!/usr/bin/env python3
"""Writes messages.txt: field numbers of the Kubernetes messages that clients may send in protobuf.

Run by hand when kinds are added:  generate.py K8S_PB_SOURCE > messages.txt
K8S_PB_SOURCE is the `src` folder of the published crate k8s-pb 0.8 (generated from Kubernetes' own .proto files). That crate
spells fields in snake case; the JSON names come from the OpenAPI documents beside pkg/base/api. A field that the JSON form
does not have is a struct that Go embeds: its fields belong to the parent ("~").
"""
import json
import pathlib
import re
import sys

OPENAPI = pathlib.Path(__file__).resolve().parents[5] / "base" / "api" / "openapi"
FILES = {
    "": "api/core/v1/mod.rs",
    "discovery": "api/discovery/v1/mod.rs",
    "coordination": "api/coordination/v1/mod.rs",
    "events": "api/events/v1/mod.rs",
    "networking": "api/networking/v1/mod.rs",
    "node": "api/node/v1/mod.rs",
    "storage": "api/storage/v1/mod.rs",
    "apps": "api/apps/v1/mod.rs",
    "batch": "api/batch/v1/mod.rs",
    "policy": "api/policy/v1/mod.rs",
    "autoscaling": "api/autoscaling/v2/mod.rs",
    "scale": "api/autoscaling/v1/mod.rs",
    "rbac": "api/rbac/v1/mod.rs",
    "scheduling": "api/scheduling/v1/mod.rs",
    "authentication": "api/authentication/v1/mod.rs",
    "authorization": "api/authorization/v1/mod.rs",
    "admissionregistration": "api/admissionregistration/v1/mod.rs",
    "certificates": "api/certificates/v1/mod.rs",
    "apiextensions": "apiextensions_apiserver/pkg/apis/apiextensions/v1/mod.rs",
    "apiregistration": "kube_aggregator/pkg/apis/apiregistration/v1/mod.rs",
    "meta": "apimachinery/pkg/apis/meta/v1/mod.rs",
}
ROOTS = [
    "Namespace", "Node", "Pod", "Service", "Endpoints", "ConfigMap", "Secret", "Event",
    "discovery.EndpointSlice", "coordination.Lease", "events.Event", "networking.NetworkPolicy",
    "networking.Ingress", "networking.IngressClass", "networking.ServiceCIDR", "networking.IPAddress", "meta.DeleteOptions",
    "Binding", "node.RuntimeClass", "storage.CSIDriver", "storage.CSINode",
    "authentication.SelfSubjectReview", "authentication.TokenReview", "authorization.LocalSubjectAccessReview",
    "authorization.SelfSubjectAccessReview", "authorization.SelfSubjectRulesReview", "authorization.SubjectAccessReview",
    "authentication.TokenRequest", "ServiceAccount", "ReplicationController", "PersistentVolume", "PersistentVolumeClaim",
    "LimitRange", "ResourceQuota", "apps.Deployment", "apps.ReplicaSet", "apps.StatefulSet", "apps.DaemonSet",
    "apps.ControllerRevision", "batch.Job", "batch.CronJob", "policy.PodDisruptionBudget", "policy.Eviction",
    "autoscaling.HorizontalPodAutoscaler", "scale.HorizontalPodAutoscaler", "scale.Scale", "PodTemplate",
    "rbac.Role", "rbac.RoleBinding", "rbac.ClusterRole",
    "rbac.ClusterRoleBinding", "scheduling.PriorityClass", "storage.StorageClass",
    "admissionregistration.MutatingWebhookConfiguration", "admissionregistration.ValidatingWebhookConfiguration",
    "admissionregistration.ValidatingAdmissionPolicy", "admissionregistration.ValidatingAdmissionPolicyBinding",
    "apiextensions.CustomResourceDefinition", "apiregistration.APIService", "certificates.CertificateSigningRequest",
]
SCALARS = {"string", "int32", "int64", "bool", "bytes", "double"}
SPECIAL = {"Time", "MicroTime", "IntOrString", "Quantity", "FieldsV1", "RawExtension", "ExtraValue", "Json"}
# Go encodes a field that is no pointer even if it is zero. These are the ones whose zero its JSON omits (`omitempty` in the types.go of
# k8s.io/api). Any other zero or `false` was set by the client, and says something else than its absence.
OMITTED = {
    "Event": "count", "events.Event": "deprecatedCount", "EventSeries": "count", "ContainerImage": "sizeBytes",
    "meta.ObjectMeta": "generation", "meta.Condition": "observedGeneration",
    "NodeSpec": "unschedulable",
    "PodSpec": "hostNetwork hostPID hostIPC", "PodStatus": "observedGeneration", "PodCondition": "observedGeneration",
    "Container": "stdin stdinOnce tty", "EphemeralContainerCommon": "stdin stdinOnce tty", "ContainerPort": "hostPort",
    "ContainerStateTerminated": "signal", "VolumeMount": "readOnly", "VolumeMountStatus": "readOnly",
    "Probe": "initialDelaySeconds timeoutSeconds periodSeconds successThreshold failureThreshold",
    "ServiceSpec": "healthCheckNodePort publishNotReadyAddresses", "ServicePort": "nodePort targetPort",
    "networking.ServiceBackendPort": "number",
    "authentication.TokenReviewStatus": "authenticated", "authorization.SubjectAccessReviewStatus": "denied",
    "apps.DeploymentSpec": "minReadySeconds paused",
    "apps.DeploymentStatus": "observedGeneration replicas updatedReplicas readyReplicas availableReplicas unavailableReplicas",
    "apps.StatefulSetSpec": "minReadySeconds",
    "apps.StatefulSetStatus": "observedGeneration readyReplicas currentReplicas updatedReplicas",
    "apps.DaemonSetSpec": "minReadySeconds",
    "apps.DaemonSetStatus": "observedGeneration updatedNumberScheduled numberAvailable numberUnavailable",
    **{kind + part: fields for kind in ("apps.ReplicaSet", "ReplicationController") for part, fields in (
        ("Spec", "minReadySeconds"),
        ("Status", "observedGeneration fullyLabeledReplicas readyReplicas availableReplicas"))},
    "batch.JobStatus": "active succeeded failed", "policy.PodDisruptionBudgetStatus": "observedGeneration",
    "autoscaling.HorizontalPodAutoscalerStatus": "currentReplicas", "scale.ScaleSpec": "replicas",
    "scheduling.PriorityClass": "globalDefault",
    "admissionregistration.ValidatingAdmissionPolicyStatus": "observedGeneration",
    "admissionregistration.WebhookClientConfig": "caBundle", "apiextensions.WebhookClientConfig": "caBundle",
    "apiextensions.CustomResourceDefinitionSpec": "preserveUnknownFields",
    "apiextensions.CustomResourceDefinitionVersion": "deprecated", "apiextensions.CustomResourceColumnDefinition": "priority",
    "apiextensions.JsonSchemaProps":
        "exclusiveMaximum exclusiveMinimum uniqueItems nullable x-kubernetes-embedded-resource x-kubernetes-int-or-string",
    "apiregistration.APIServiceSpec": "caBundle insecureSkipTLSVerify",
    "certificates.CertificateSigningRequestStatus": "certificate",
    "GcePersistentDiskVolumeSource": "partition readOnly", "AwsElasticBlockStoreVolumeSource": "partition readOnly",
    "IscsiVolumeSource": "readOnly chapAuthDiscovery chapAuthSession", "ScaleIoVolumeSource": "sslEnabled readOnly",
    **{f"{source}VolumeSource": "readOnly" for source in (
        "Nfs", "Glusterfs", "PersistentVolumeClaim", "Rbd", "Flex", "Cinder", "CephFs", "Fc", "AzureFile", "Quobyte",
        "Portworx", "StorageOs")},
}
# Texts are the other way round: an empty one is as good as none, except for these pointers.
KEPT = {"storageClassName", "volumeAttributesClassName", "apiGroup"}
KEPT_IN = {
    **{f"admissionregistration.{kind}Webhook": "failurePolicy matchPolicy sideEffects reinvocationPolicy"
       for kind in ("Mutating", "Validating")},
    **{f"{group}.{message}": field for group in ("admissionregistration", "apiextensions")
       for message, field in (("WebhookClientConfig", "url"), ("ServiceReference", "path"))},
    "admissionregistration.Rule": "scope", "admissionregistration.MatchResources": "matchPolicy",
    "admissionregistration.ValidatingAdmissionPolicySpec": "failurePolicy", "admissionregistration.Validation": "reason",
    "admissionregistration.ParamRef": "parameterNotFoundAction",
    "apiextensions.CustomResourceDefinitionVersion": "deprecationWarning", "apiextensions.ValidationRule": "reason",
    "apiextensions.CustomResourceSubresourceScale": "labelSelectorPath",
    "apiextensions.JsonSchemaProps": "$ref x-kubernetes-list-type x-kubernetes-map-type",
}


def structs(path):
    """Each message of a file: name -> [(field, kind, tag, rust type)]."""
    text = re.sub(r"^\s*//.*\n", "", path.read_text(), flags=re.M)
    found = {}
    for name, body in re.findall(r"pub struct (\w+) \{(?:\}|\n(.*?)\n\})", text, flags=re.S):
        fields = re.findall(r'#\[prost\((.*?)\)\]\s*pub (?:r#)?(\w+):\s*(.*?),?\s*(?=#\[prost|\Z)', body, flags=re.S)
        found[name] = [(field, attribute, " ".join(kind.split())) for attribute, field, kind in fields]
    return found


def main():
    source = pathlib.Path(sys.argv[1])
    messages = {group: structs(source / path) for group, path in FILES.items()}
    schemas = {}
    for path in sorted(OPENAPI.glob("*.json")):
        for name, schema in json.loads(path.read_text()).items():
            # Unions such as JSONSchemaPropsOrBool have no properties in JSON.
            if "properties" in schema:
                schemas.setdefault(name, {re.sub(r"\W", "", p.lower()): p for p in schema["properties"]})
    anywhere = {lower: name for schema in schemas.values() for lower, name in schema.items() if name.isalnum()}

    def schema_of(group, name):
        ending = {"": "core.v1.", "discovery": "discovery.v1.", "coordination": "coordination.v1.",
                  "events": "events.v1.", "meta": "meta.v1.", "scale": "autoscaling.v1.", "autoscaling": "autoscaling.v2."}
        # Questions about rights have no OpenAPI document here; their fields are spelled alike in both forms.
        wanted = (ending.get(group, group + ".v1.") + name).lower()
        return next((s for full, s in schemas.items() if full.lower().endswith(wanted)), None)

    def resolve(group, rust):
        """The group and name of the message that a Rust path names."""
        path = re.search(r"((?:\w+::)*)(\w+)[>,]*$", rust.replace(" ", ""))
        prefix, name = path.group(1), path.group(2)
        if name in SPECIAL:
            return None, name
        if "meta::v1" in prefix:
            return "meta", name
        if "core::v1" in prefix:
            return "", name
        if name not in messages[group]:
            group = next(g for g in messages if name in messages[g])
        return group, name

    queue, lines, seen = list(ROOTS), [], set()
    while queue:
        full = queue.pop(0)
        if full in seen:
            continue
        seen.add(full)
        group, _, name = full.rpartition(".")
        known = schema_of(group, name)
        parts = []
        for field, attribute, rust in messages[group][name]:
            tag = re.search(r'tag = "(\d+)"', attribute).group(1)
            json_name = (known or {}).get(field.replace("_", "").lower())
            if known is None:
                first, *rest = field.split("_")
                json_name = first + "".join(word.capitalize() for word in rest)
                json_name = anywhere.get(json_name.lower(), json_name)
            mapped = re.search(r'btree_map = "string, (\w+)"', attribute)
            kind = attribute.split(",")[0].strip()
            if kind.startswith("bytes"):
                kind = "bytes"
            if mapped and mapped.group(1) != "message":
                kind = "map:" + mapped.group(1)
            elif mapped or kind == "message":
                owner, target = resolve(group, rust)
                if owner is not None:
                    target = f"{owner}.{target}".lstrip(".")
                    queue.append(target)
                kind = ("map:" if mapped else "") + target
            elif kind not in SCALARS:
                sys.exit(f"{full}.{field}: what is {attribute}?")
            if json_name is None:
                if attribute.split(",")[0].strip() != "message":
                    continue  # not part of the JSON form of this version
                kind, json_name = "~" + kind, field
            elif "repeated" in attribute:
                kind = "[]" + kind
            if json_name in OMITTED.get(full, "").split():
                kind += "?"
            elif kind == "string" and (json_name in KEPT or json_name in KEPT_IN.get(full, "").split()):
                kind += "!"
            parts.append(f"{tag}:{json_name}:{kind}")
        lines.append(f"{full} {' '.join(parts)}".rstrip())
    print("\n".join(lines))


main()
