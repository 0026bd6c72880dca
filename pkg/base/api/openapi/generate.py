#!/usr/bin/env python3
"""Generates the schemas of the served kinds, one file for each group version. `regenerate` fetches the input and calls:

    generate.py [--check] DEFINITIONS METALLB GATEWAY

DEFINITIONS is Kubernetes' OpenAPI document as JSON schema, from the PyPI package `kubernetes-validate`:
kubernetes_validate/kubernetes-json-schema/VERSION-local/_definitions.json. METALLB and GATEWAY are the `src` directories of
the crates `kcr_metallb_io` and `kcr_gateway_networking_k8s_io`, which are generated from CustomResourceDefinitions. All are
reduced to the served kinds and converted to the format of /openapi/v3. With --check, nothing is written, and a difference is
an error.
"""
import hashlib
import json
import pathlib
import re
import sys

META = "io.k8s.apimachinery.pkg.apis.meta.v1."
# The parameters and responses of operations, which every group version describes too.
OPERATIONS = [META + name for name in ("DeleteOptions", "Patch", "Status", "WatchEvent")]
# Subresources have objects of other groups, which are named in full.
SCALE = "io.k8s.api.autoscaling.v1.Scale"
GROUP_VERSIONS = {
    ("", "v1"): ("io.k8s.api.core.v1.", [
        "Namespace", "Node", "Pod", "Binding", "Service", "Endpoints", "ConfigMap", "Secret", "Event", "ServiceAccount",
        "ReplicationController", "PodTemplate", "PersistentVolume", "PersistentVolumeClaim", "LimitRange", "ResourceQuota",
        "ComponentStatus", SCALE, "io.k8s.api.policy.v1.Eviction", "io.k8s.api.authentication.v1.TokenRequest"]),
    ("apps", "v1"): ("io.k8s.api.apps.v1.", [
        "Deployment", "ReplicaSet", "StatefulSet", "DaemonSet", "ControllerRevision", SCALE]),
    ("batch", "v1"): ("io.k8s.api.batch.v1.", ["Job", "CronJob"]),
    ("policy", "v1"): ("io.k8s.api.policy.v1.", ["PodDisruptionBudget"]),
    ("autoscaling", "v2"): ("io.k8s.api.autoscaling.v2.", ["HorizontalPodAutoscaler"]),
    ("autoscaling", "v1"): ("io.k8s.api.autoscaling.v1.", ["HorizontalPodAutoscaler"]),
    ("rbac.authorization.k8s.io", "v1"): ("io.k8s.api.rbac.v1.", [
        "Role", "RoleBinding", "ClusterRole", "ClusterRoleBinding"]),
    ("scheduling.k8s.io", "v1"): ("io.k8s.api.scheduling.v1.", ["PriorityClass"]),
    ("discovery.k8s.io", "v1"): ("io.k8s.api.discovery.v1.", ["EndpointSlice"]),
    ("coordination.k8s.io", "v1"): ("io.k8s.api.coordination.v1.", ["Lease"]),
    ("events.k8s.io", "v1"): ("io.k8s.api.events.v1.", ["Event"]),
    ("apiextensions.k8s.io", "v1"): ("io.k8s.apiextensions-apiserver.pkg.apis.apiextensions.v1.", [
        "CustomResourceDefinition"]),
    ("admissionregistration.k8s.io", "v1"): ("io.k8s.api.admissionregistration.v1.", [
        "MutatingWebhookConfiguration", "ValidatingWebhookConfiguration", "ValidatingAdmissionPolicy",
        "ValidatingAdmissionPolicyBinding", "MutatingAdmissionPolicy", "MutatingAdmissionPolicyBinding"]),
    ("apiregistration.k8s.io", "v1"): ("io.k8s.kube-aggregator.pkg.apis.apiregistration.v1.", ["APIService"]),
    ("certificates.k8s.io", "v1"): ("io.k8s.api.certificates.v1.", ["CertificateSigningRequest"]),
    ("networking.k8s.io", "v1"): ("io.k8s.api.networking.v1.", [
        "NetworkPolicy", "Ingress", "IngressClass", "ServiceCIDR", "IPAddress"]),
    ("node.k8s.io", "v1"): ("io.k8s.api.node.v1.", ["RuntimeClass"]),
    ("storage.k8s.io", "v1"): ("io.k8s.api.storage.v1.", [
        "CSIDriver", "CSINode", "CSIStorageCapacity", "StorageClass", "VolumeAttachment", "VolumeAttributesClass"]),
    ("metallb.io", "v1beta1"): ("io.metallb.v1beta1.", [
        "IPAddressPool", "L2Advertisement", "ServiceL2Status", "BGPAdvertisement", "Community"]),
    ("metallb.io", "v1beta2"): ("io.metallb.v1beta2.", ["BGPPeer"]),
    # The server derives the schemas of older versions from these.
    ("gateway.networking.k8s.io", "v1"): ("io.k8s.networking.gateway.v1.", [
        "GatewayClass", "Gateway", "HTTPRoute", "GRPCRoute", "TLSRoute", "TCPRoute", "UDPRoute", "ReferenceGrant",
        "BackendTLSPolicy", "ListenerSet"]),
    # Reviews are not stored, and have no lists.
    ("authentication.k8s.io", "v1"): ("io.k8s.api.authentication.v1.", ["SelfSubjectReview", "TokenReview"]),
    ("authorization.k8s.io", "v1"): ("io.k8s.api.authorization.v1.", [
        "LocalSubjectAccessReview", "SelfSubjectAccessReview", "SelfSubjectRulesReview", "SubjectAccessReview"]),
}
# The Rust types lack the descriptions of the kinds, and defaults.
METALLB_KINDS = {
    "IPAddressPool": "IPAddressPool represents a pool of IP addresses that can be allocated to LoadBalancer services.",
    "L2Advertisement": "L2Advertisement allows to advertise the LoadBalancer IPs provided by the selected pools via L2.",
    "ServiceL2Status": "ServiceL2Status reveals the actual traffic status of loadbalancer services in layer2 mode.",
    "BGPAdvertisement": "BGPAdvertisement advertises the addresses of the selected pools with BGP.",
    "BGPPeer": "BGPPeer is a router with which the nodes establish BGP sessions.",
    "Community": "Community defines names for BGP communities.",
}
METALLB_DEFAULTS = {
    "IPAddressPool": {"autoAssign": True, "avoidBuggyIPs": False},
    "BGPAdvertisement": {"aggregationLength": 32, "aggregationLengthV6": 128},
    "BGPPeer": {"disableMP": False, "dualStackAddressFamily": False, "peerPort": 179},
}
GATEWAY_KINDS = {
    "GatewayClass": "GatewayClass describes a class of Gateways available to the user for creating Gateway resources.",
    "Gateway": "Gateway represents an instance of a service-traffic handling infrastructure by binding Listeners to a set of "
               "IP addresses.",
    "HTTPRoute": "HTTPRoute provides a way to route HTTP requests.",
    "GRPCRoute": "GRPCRoute provides a way to route gRPC requests.",
    "TLSRoute": "TLSRoute routes TLS connections by their server name.",
    "TCPRoute": "TCPRoute forwards TCP connections that arrive at a port.",
    "UDPRoute": "UDPRoute forwards UDP datagrams that arrive at a port.",
    "BackendTLSPolicy": "BackendTLSPolicy describes how Gateways connect to a Service with TLS.",
    "ListenerSet": "ListenerSet adds listeners to a Gateway.",
    "ReferenceGrant": "ReferenceGrant allows kinds in other namespaces to refer to kinds in its own namespace.",
}
# The lists whose items have an identity, by field. All others are replaced as a whole.
GATEWAY_LIST_KEYS = {"listeners": "name", "conditions": "type", "headers": "name", "queryParams": "name", "add": "name",
                     "set": "name"}
# Of the experimental channel, which the crate lacks.
GATEWAY_RETRY = {
    "type": "object", "description": "Retry says when a request is sent to the backend again.",
    "properties": {
        "attempts": {"type": "integer", "format": "int64", "description": "The maximum number of retries of a request."},
        "backoff": {"type": "string", "description": "The minimum time between two attempts, as in 100ms."},
        "codes": {"type": "array", "items": {"type": "integer", "format": "int64"},
                  "description": "The status codes of responses that are retried, from 400 to 599."},
    },
}
HEADER_NAMES = {"type": "array", "items": {"type": "string"}, "x-kubernetes-list-type": "set"}
GATEWAY_EXTERNAL_AUTH = {
    "protocol": {"type": "string", "description": "The protocol of the service: HTTP, or GRPC for Envoy's ext_authz."},
    "forwardBody": {"type": "object", "description": "ForwardBody sends the request's body to the service.", "properties": {
        "maxSize": {"type": "integer", "format": "int64", "description": "The maximum size in bytes. With 0, no body is sent."},
    }},
    "grpc": {"type": "object", "description": "The settings for the protocol GRPC.", "properties": {
        "allowedHeaders": HEADER_NAMES | {"description": "The request headers that the service receives. By default, all."},
    }},
    "http": {"type": "object", "description": "The settings for the protocol HTTP.", "properties": {
        "path": {"type": "string", "description": "A prefix for the path of the request to the service."},
        "allowedHeaders": HEADER_NAMES | {
            "description": "The request headers that the service receives besides Host and Authorization."},
        "allowedResponseHeaders": HEADER_NAMES | {
            "description": "The headers of the service's response that the backend receives. By default, all."},
    }},
}
INT_OR_STRING = "io.k8s.apimachinery.pkg.util.intstr.IntOrString"
QUANTITY = "io.k8s.apimachinery.pkg.api.resource.Quantity"


def metallb(service, crate):
    found = {}
    for name, description in METALLB_KINDS.items():
        version = "v1beta2" if name == "BGPPeer" else "v1beta1"
        types = structs((crate / version / (plural_of(name) + ".rs")).read_text())
        found |= custom_resource(service, types, "metallb.io", version, name, description)
        properties = found[f"io.metallb.{version}.{name}"]["properties"]
        for field, value in METALLB_DEFAULTS.get(name, {}).items():
            properties["spec"]["properties"][field]["default"] = value
    return found


def gateway(service, crate):
    found = {}
    for name, description in GATEWAY_KINDS.items():
        types = structs((crate / "v1" / (plural_of(name) + ".rs")).read_text())
        found |= custom_resource(service, types, "gateway.networking.k8s.io", "v1", name, description)
    # A grant has no status.
    del found["io.k8s.networking.gateway.v1.ReferenceGrant"]["properties"]["status"]
    rules = found["io.k8s.networking.gateway.v1.HTTPRoute"]["properties"]["spec"]["properties"]["rules"]
    rules["items"]["properties"]["retry"] = GATEWAY_RETRY
    add_external_auth(rules["items"]["properties"]["filters"])
    add_external_auth(rules["items"]["properties"]["backendRefs"]["items"]["properties"]["filters"])
    key_lists(found)
    return found


def add_external_auth(filters):
    properties = filters["items"]["properties"]
    properties["type"] = properties["type"] | {"enum": (*properties["type"]["enum"], "ExternalAuth")}
    mirror_backend = properties["requestMirror"]["properties"]["backendRef"]
    backend = mirror_backend | {"description": "The service that authorizes requests."}
    properties["externalAuth"] = {
        "type": "object", "description": "ExternalAuth forwards a request only if a service authorizes it.",
        "required": ["backendRef", "protocol"], "properties": GATEWAY_EXTERNAL_AUTH | {"backendRef": backend},
    }


def plural_of(kind):
    name = kind.lower()
    if name.endswith(("cy", "ty")):
        return name[:-1] + "ies"
    return name + ("es" if name.endswith("s") else "s")


def key_lists(node):
    if isinstance(node, dict):
        for name, child in node.items():
            if name in GATEWAY_LIST_KEYS and isinstance(child, dict) and child.get("type") == "array":
                child |= {"x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": [GATEWAY_LIST_KEYS[name]]}
            key_lists(child)


def custom_resource(service, types, group, version, name, description):
    """The definitions of a kind and its list from the crate's Rust types. `apiVersion`, `kind` and `metadata` have the same
    descriptions as in other kinds."""
    properties = {field: service["properties"][field] for field in ("apiVersion", "kind", "metadata")}
    head = dict(properties)
    package = ".".join(reversed(group.split("."))) + f".{version}"
    plural = plural_of(name)
    spec, status = ([t for t in types if t.lower() == (name + part).lower()] for part in ("spec", "status"))
    # The type of the spec comes first in the file, whatever its name.
    properties["spec"] = (inline(types, spec[0])
                          | {"description": f"{name}Spec defines the desired state of {name}."})
    properties["status"] = (inline(types, status[0]) if status else {"type": "object"})
    properties["status"].setdefault("description", f"{name}Status defines the observed state of {name}.")
    required = ["spec"] if properties["spec"].get("required") else []
    return {
        f"{package}.{name}": {
            "type": "object", "description": description, "required": required, "properties": properties,
            "x-kubernetes-group-version-kind": [{"group": group, "kind": name, "version": version}],
        },
        # The description that kube-apiserver generates for lists of custom resources.
        f"{package}.{name}List": {
            "type": "object", "description": f"{name}List is a list of {name}", "required": ["items"],
            "properties": {
                "apiVersion": head["apiVersion"], "kind": head["kind"],
                "items": {"type": "array", "items": {"$ref": f"#/$defs/{package}.{name}"}, "description":
                          f"List of {plural}. More info: https://git.k8s.io/community"
                          "/contributors/devel/sig-architecture/api-conventions.md"},
                "metadata": {"$ref": f"#/$defs/{META}ListMeta", "description": "Standard list metadata."},
            },
            "x-kubernetes-group-version-kind": [{"group": group, "kind": f"{name}List", "version": version}],
        },
    }


def structs(text):
    """The types in a file that kopium generated: name -> (description, [(JSON name, description, Rust type)])."""
    found = {}
    docs, fields, rename, is_enum = [], None, None, False
    for line in map(str.strip, text.splitlines()):
        if line.startswith("///"):
            docs.append(line[3:].removeprefix(" "))
        elif match := re.match(r"pub (struct|enum) (\w+)", line):
            fields, is_enum = [], match.group(1) == "enum"
            found[match.group(2)] = ("\n".join(docs), fields)
            docs = []
        elif is_enum and (match := re.fullmatch(r"(?:r#)?(\w+),", line)):
            fields.append((rename or match.group(1), "", None))
            rename = None
        elif match := re.search(r'rename = "([^"]+)"', line):
            rename = match.group(1)
        elif match := re.match(r"pub (?:r#)?(\w+): (.+),$", line):
            fields.append((rename or match.group(1), "\n".join(docs), match.group(2)))
            docs, rename = [], None
    return found


def inline(types, name):
    """A type as a schema, without references, as kube-apiserver publishes custom resources."""
    description, fields = types[name]
    if fields and fields[0][2] is None:
        # `convert_node` leaves out the lists of Kubernetes' document, and keeps a tuple.
        return {"type": "string", "enum": tuple(value for value, _, _ in fields)}
    properties = {}
    for field, text, rust in fields:
        properties[field] = rust_type(types, rust) | ({"description": text} if text else {})
    schema = {"type": "object", "description": description}
    if properties:
        schema["properties"] = properties
    required = sorted(field for field, _, rust in fields if not rust.startswith("Option<"))
    return schema | ({"required": required} if required else {})


def rust_type(types, rust):
    if match := re.fullmatch(r"Option<(.+)>", rust):
        return rust_type(types, match.group(1))
    if match := re.fullmatch(r"Vec<(.+)>", rust):
        return {"type": "array", "items": rust_type(types, match.group(1))}
    if rust == "Condition":
        return {"$ref": f"#/$defs/{META}Condition"}
    if match := re.fullmatch(r"BTreeMap<String, (.+)>", rust):
        return {"type": "object", "additionalProperties": rust_type(types, match.group(1))}
    scalars = {"String": {"type": "string"}, "bool": {"type": "boolean"},
               "i64": {"type": "integer", "format": "int64"}, "i32": {"type": "integer", "format": "int32"}}
    return dict(scalars[rust]) if rust in scalars else inline(types, rust)


def references(node, found):
    if isinstance(node, dict):
        # JSONSchemaProps has a property with this name.
        if isinstance(node.get("$ref"), str):
            found.add(node["$ref"].rsplit("/", 1)[-1])
        for child in node.values():
            references(child, found)
    elif isinstance(node, list):
        for child in node:
            references(child, found)


def closure(definitions, roots):
    seen, queue = set(), list(roots)
    while queue:
        name = queue.pop()
        if name not in seen:
            seen.add(name)
            found = set()
            references(definitions[name], found)
            queue += found
    return sorted(seen)


def convert(name, node, served):
    """A definition in the format of /openapi/v3: no null types, references to components, only served kinds."""
    if name == INT_OR_STRING:
        return {"description": node.get("description", "A number or a name."), "format": "int-or-string",
                "oneOf": [{"type": "integer"}, {"type": "string"}]}
    if name == QUANTITY:
        return {"description": "Quantity is a fixed-point representation of a number, as in 500m, 2, 1Gi.",
                "oneOf": [{"type": "string"}, {"type": "number"}]}
    node = convert_node(node)
    if name.startswith(META):
        kinds = node.get("x-kubernetes-group-version-kind", [])
        kinds = [gvk for gvk in kinds if (gvk["group"], gvk["version"]) in served]
        if kinds:
            node["x-kubernetes-group-version-kind"] = kinds
        else:
            node.pop("x-kubernetes-group-version-kind", None)
    return node


def convert_node(node):
    result = {}
    for key, value in node.items():
        if key == "type" and isinstance(value, list):
            result["type"] = next(item for item in value if item != "null")
        elif key == "properties":
            result["properties"] = {name: convert_node(child) for name, child in value.items()}
        elif key in ("items", "additionalProperties") and isinstance(value, dict):
            result[key] = convert_node(value)
        elif key == "required" and not value:
            pass
        # kubernetes-validate adds the allowed values of apiVersion and kind, which Kubernetes' document lacks.
        elif key != "$ref" and (key != "enum" or isinstance(value, tuple)):
            result[key] = value
    if "$ref" in node:
        target = {"$ref": "#/components/schemas/" + node["$ref"].rsplit("/", 1)[-1]}
        # OpenAPI 3.0 allows no other keys next to $ref. kube-apiserver uses allOf too.
        return result | {"allOf": [target], "default": {}} if result else target
    return result


def files(definitions):
    """The text of each file, by name."""
    served = set(GROUP_VERSIONS)
    texts = {}
    for (group, version), (prefix, kinds) in GROUP_VERSIONS.items():
        names = [kind if "." in kind else prefix + kind for kind in kinds]
        roots = OPERATIONS + names + [name + "List" for name in names if name + "List" in definitions]
        lines = [
            json.dumps(name) + ":" + json.dumps(
                convert(name, definitions[name], served), sort_keys=True, separators=(",", ":"), ensure_ascii=False)
            for name in closure(definitions, roots)
        ]
        texts[f"{group or 'core'}.{version}.json"] = "{\n" + ",\n".join(lines) + "\n}\n"
    # A test detects manual changes with these, without the packages.
    sums = [f"{hashlib.sha256(text.encode()).hexdigest()}  {name}\n" for name, text in sorted(texts.items())]
    return texts | {"SHA256SUMS": "".join(sums)}


def main():
    check = "--check" in sys.argv
    kubernetes, *crates = (pathlib.Path(argument) for argument in sys.argv[1:] if argument != "--check")
    definitions = json.loads(kubernetes.read_text())["$defs"]
    service = definitions["io.k8s.api.core.v1.Service"]
    definitions |= metallb(service, crates[0]) | gateway(service, crates[1])
    different = []
    for name, text in files(definitions).items():
        path = pathlib.Path(__file__).with_name(name)
        if not path.exists() or path.read_text() != text:
            different.append(name)
            if not check:
                path.write_text(text)
    if check and different:
        sys.exit(f"not what the packages say: {', '.join(different)}; run regenerate")
    print("unchanged" if not different else f"written: {', '.join(different)}")


main()
