#!/usr/bin/env python3
"""Writes messages.txt: field numbers of the Kubernetes messages that clients may send in protobuf.

Run by hand when kinds are added, and for a new version of Kubernetes:  generate.py STAGING > messages.txt
STAGING is the folder staging/src/k8s.io of Kubernetes' source, with the .proto files. The JSON names come from the OpenAPI
documents in pkg/base/api. A field that the JSON form does not have is a struct that Go embeds: its fields belong to the
parent ("~").
"""
import json
import pathlib
import re
import sys
from typing import NamedTuple

OPENAPI = pathlib.Path(__file__).resolve().parents[4] / "base" / "api" / "openapi"
FILES = {
    "": "api/core/v1",
    "discovery": "api/discovery/v1",
    "coordination": "api/coordination/v1",
    "events": "api/events/v1",
    "networking": "api/networking/v1",
    "node": "api/node/v1",
    "storage": "api/storage/v1",
    "apps": "api/apps/v1",
    "batch": "api/batch/v1",
    "policy": "api/policy/v1",
    "autoscaling": "api/autoscaling/v2",
    "scale": "api/autoscaling/v1",
    "rbac": "api/rbac/v1",
    "scheduling": "api/scheduling/v1",
    "authentication": "api/authentication/v1",
    "authorization": "api/authorization/v1",
    "admissionregistration": "api/admissionregistration/v1",
    "certificates": "api/certificates/v1",
    "apiextensions": "apiextensions-apiserver/pkg/apis/apiextensions/v1",
    "apiregistration": "kube-aggregator/pkg/apis/apiregistration/v1",
    "meta": "apimachinery/pkg/apis/meta/v1",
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
    "admissionregistration.MutatingAdmissionPolicy", "admissionregistration.MutatingAdmissionPolicyBinding",
    "apiextensions.CustomResourceDefinition", "apiregistration.APIService", "certificates.CertificateSigningRequest",
    "storage.CSIStorageCapacity", "storage.VolumeAttachment", "storage.VolumeAttributesClass",
]
PREFIXES = {"optional": "", "repeated": "[]", "map<string,": "map:"}
SCALARS = {"string", "int32", "int64", "bool", "bytes", "double"}
SPECIAL = {"Time", "MicroTime", "IntOrString", "Quantity", "FieldsV1", "RawExtension", "ExtraValue", "JSON"}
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
    "apiextensions.CustomResourceDefinitionStatus": "observedGeneration",
    "apiextensions.CustomResourceDefinitionCondition": "observedGeneration",
    "apiextensions.CustomResourceDefinitionVersion": "deprecated", "apiextensions.CustomResourceColumnDefinition": "priority",
    "apiextensions.JSONSchemaProps":
        "exclusiveMaximum exclusiveMinimum uniqueItems nullable x-kubernetes-embedded-resource x-kubernetes-int-or-string",
    "apiregistration.APIServiceSpec": "caBundle insecureSkipTLSVerify",
    "certificates.CertificateSigningRequestStatus": "certificate",
    "ISCSIPersistentVolumeSource": "readOnly chapAuthDiscovery chapAuthSession",
    "ScaleIOPersistentVolumeSource": "sslEnabled readOnly",
    **{f"{source}PersistentVolumeSource": "readOnly" for source in (
        "CSI", "Glusterfs", "RBD", "Flex", "Cinder", "CephFS", "AzureFile", "StorageOS")},
    "GCEPersistentDiskVolumeSource": "partition readOnly", "AWSElasticBlockStoreVolumeSource": "partition readOnly",
    "ISCSIVolumeSource": "readOnly chapAuthDiscovery chapAuthSession", "ScaleIOVolumeSource": "sslEnabled readOnly",
    **{f"{source}VolumeSource": "readOnly" for source in (
        "NFS", "Glusterfs", "PersistentVolumeClaim", "RBD", "Flex", "Cinder", "CephFS", "FC", "AzureFile", "Quobyte",
        "Portworx", "StorageOS")},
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
    "admissionregistration.MutatingAdmissionPolicySpec": "failurePolicy",
    "admissionregistration.ParamRef": "parameterNotFoundAction",
    "PodSpec": "hostnameOverride", "storage.VolumeAttachmentSource": "persistentVolumeName",
    "apiextensions.CustomResourceDefinitionVersion": "deprecationWarning", "apiextensions.ValidationRule": "reason",
    "apiextensions.CustomResourceSubresourceScale": "labelSelectorPath",
    "apiextensions.JSONSchemaProps": "$ref x-kubernetes-list-type x-kubernetes-map-type",
}


class Field(NamedTuple):
    number: int
    name: str
    type: str
    """Of a map, the type of its values."""
    prefix: str
    """`[]`, `map:`, or nothing."""


def messages_in(path: pathlib.Path) -> dict[str, list[Field]]:
    text = re.sub(r"//.*", "", path.read_text())
    found: dict[str, list[Field]] = {}
    for message, body in re.findall(r"message (\w+) \{(.*?)\}", text, flags=re.DOTALL):
        fields = re.findall(r"(optional|repeated|map<string,) ([\w.]+)>? (\w+) = (\d+);", body)
        if len(fields) != body.count(";"):
            sys.exit(f"{path}: cannot parse a field of {message}")
        found[message] = [Field(int(number), name, type_, PREFIXES[label]) for label, type_, name, number in fields]
    return found


def package(folder: str) -> str:
    return ".k8s.io." + folder.replace("/", ".").replace("-", "_")


def json_names() -> dict[str, dict[str, str]]:
    """By the full name of a message, the names of its fields in JSON, by their letters in lower case."""
    found: dict[str, dict[str, str]] = {}
    for path in sorted(OPENAPI.glob("*.json")):
        for name, schema in json.loads(path.read_text()).items():
            # Unions such as JSONSchemaPropsOrBool have no properties in JSON.
            if "properties" in schema:
                full = name.replace("io.k8s.", ".k8s.io.", 1).replace("-", "_")
                found[full] = {re.sub(r"\W", "", field.lower()): field for field in schema["properties"]}
    return found


def resolve(group: str, type_: str) -> str:
    """The name that messages.txt has for a type in the file of a group."""
    owner, _, name = type_.rpartition(".")
    if name in SCALARS | SPECIAL:
        return name
    if owner:
        group = next(each for each, folder in FILES.items() if package(folder) == owner)
    return f"{group}.{name}".lstrip(".")


def entry(message: str, field: Field, type_: str, name: str | None) -> str:
    """`name` is the field's name in JSON, if it has one."""
    if name is None:
        if type_ in SCALARS | SPECIAL or field.prefix:
            sys.exit(f"{message}.{field.name} is not in the OpenAPI documents: are both of the same version?")
        return f"{field.number}:{field.name}:~{type_}"

    text = f"{field.number}:{name}:{field.prefix}{type_}"
    if name in OMITTED.get(message, "").split():
        return text + "?"
    if field.prefix + type_ == "string" and (name in KEPT or name in KEPT_IN.get(message, "").split()):
        return text + "!"
    return text


def main() -> None:
    staging = pathlib.Path(sys.argv[1])
    messages = {group: messages_in(staging / folder / "generated.proto") for group, folder in FILES.items()}
    names = json_names()
    anywhere = {lower: name for fields in names.values() for lower, name in fields.items() if name.isalnum()}

    queue = list(ROOTS)
    for message in queue:
        group, _, name = message.rpartition(".")
        # The documents have no definition of an embedded struct.
        known = names.get(f"{package(FILES[group])}.{name}")
        entries = []
        for field in messages[group][name]:
            type_ = resolve(group, field.type)
            if type_ not in SCALARS | SPECIAL and type_ not in queue:
                queue.append(type_)
            letters = field.name.lower()
            in_json = anywhere.get(letters, field.name) if known is None else known.get(letters)
            entries.append(entry(message, field, type_, in_json))
        print(message, *entries)


main()
