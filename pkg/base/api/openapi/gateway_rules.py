#!/usr/bin/env python3
"""Extracts the schemas that default and validate the Gateway API from the CRDs that `svcnet manifest` prints.

The result is gateway-rules.gz, with a line `KIND SCHEMA` for each kind. Without descriptions and older versions it is
a twentieth of the CRDs, which the core build lacks. `adapt` has all differences from upstream. Needs PyYAML.
"""

import argparse
import gzip
import json
import sys
from pathlib import Path
from typing import Any

import yaml  # type: ignore[import-untyped]

HERE = Path(__file__).resolve().parent
DEFINITIONS = HERE.parents[2] / "admin/manifest/gateway-api/standard-v1.6.1.yaml"
OUTPUT = HERE / "gateway-rules.gz"

# Of the experimental channel.
RETRY = {
    "type": "object",
    "properties": {
        "attempts": {"type": "integer", "minimum": 1},
        "backoff": {"type": "string", "pattern": "^([0-9]{1,5}(h|m|s|ms)){1,4}$"},
        "codes": {"type": "array", "items": {"type": "integer", "minimum": 400, "maximum": 599}},
    },
}

HEADER_NAMES = {"type": "array", "items": {"type": "string"}, "maxItems": 64, "x-kubernetes-list-type": "set"}
AUTH_PATH = {"type": "string", "maxLength": 1024, "pattern": "^(?:[-A-Za-z0-9/._~!$&'()*+,;=:@]|[%][0-9a-fA-F]{2})+$"}

Schema = dict[str, Any]


def add_external_auth(route_filter: Schema) -> None:
    """Adds the filter ExternalAuth of the experimental channel, with the same rules and messages."""
    properties = route_filter["properties"]
    protocol_rules = []
    for protocol in ("GRPC", "HTTP"):
        field = protocol.lower()
        protocol_rules += [
            {
                "message": f"{field} must be specified when protocol is set to '{protocol}'",
                "rule": f"self.protocol == '{protocol}' ? has(self.{field}) : true",
            },
            {
                "message": f"protocol must be '{protocol}' when {field} is set",
                "rule": f"has(self.{field}) ? self.protocol == '{protocol}' : true",
            },
        ]

    properties["type"]["enum"].append("ExternalAuth")
    properties["externalAuth"] = {
        "type": "object",
        "required": ["backendRef", "protocol"],
        "properties": {
            "backendRef": properties["requestMirror"]["properties"]["backendRef"],
            "forwardBody": {"type": "object", "properties": {"maxSize": {"type": "integer"}}},
            "grpc": {"type": "object", "properties": {"allowedHeaders": HEADER_NAMES}},
            "http": {
                "type": "object",
                "properties": {
                    "allowedHeaders": HEADER_NAMES,
                    "allowedResponseHeaders": HEADER_NAMES,
                    "path": AUTH_PATH,
                },
            },
            "protocol": {"type": "string", "enum": ["HTTP", "GRPC"]},
        },
        "x-kubernetes-validations": protocol_rules,
    }
    route_filter["x-kubernetes-validations"] += [
        {
            "message": "filter.externalAuth must be nil if the filter.type is not ExternalAuth",
            "rule": "!(has(self.externalAuth) && self.type != 'ExternalAuth')",
        },
        {
            "message": "filter.externalAuth must be specified for ExternalAuth filter.type",
            "rule": "!(!has(self.externalAuth) && self.type == 'ExternalAuth')",
        },
    ]


def remove_descriptions(schema: Schema) -> None:
    schema.pop("description", None)
    for child in schema.get("properties", {}).values():
        remove_descriptions(child)
    for keyword in ("items", "additionalProperties"):
        if keyword in schema:
            remove_descriptions(schema[keyword])


def adapt(kind: str, schema: Schema) -> None:
    """Keeps what released versions of svcnet document or write. docs/gateway-api.md lists these differences."""
    spec = schema["properties"]["spec"]
    status = schema["properties"].get("status", {})

    if kind in ("Gateway", "ListenerSet"):
        # An object has no conditions until a controller writes them.
        del status["default"]
        del status["properties"]["conditions"]["default"]

    if kind.endswith("Route"):
        # The status repeats each parent reference, and earlier releases stored and served those with empty values.
        parent = status["properties"]["parents"]["items"]["properties"]["parentRef"]["properties"]
        for name in ("kind", "sectionName"):
            del parent[name]["minLength"]
            parent[name]["pattern"] = "^$|" + parent[name]["pattern"]

    if kind == "Gateway":
        # Earlier releases listed the addresses of all nodes.
        del status["properties"]["addresses"]["maxItems"]
    elif kind == "BackendTLSPolicy":
        # Earlier releases listed all Gateways that use the policy.
        del status["properties"]["ancestors"]["maxItems"]
    elif kind == "HTTPRoute":
        rule = spec["properties"]["rules"]["items"]["properties"]
        rule["retry"] = RETRY
        add_external_auth(rule["filters"]["items"])
        add_external_auth(rule["backendRefs"]["items"]["properties"]["filters"]["items"])
        # `backendRequest` may exceed `request`: the shorter one applies.
        del rule["timeouts"]["x-kubernetes-validations"]
    elif kind == "TLSRoute":
        # Hostnames are optional in v1alpha2, whose objects are validated as v1.
        spec["required"].remove("hostnames")
        del spec["properties"]["hostnames"]["minItems"]


def rules() -> bytes:
    lines = []
    for document in yaml.safe_load_all(DEFINITIONS.read_text()):
        if not document or document["kind"] != "CustomResourceDefinition":
            continue
        kind = document["spec"]["names"]["kind"]
        # See src/kinds/gateway/gateway_class.rs.
        if kind == "GatewayClass":
            continue

        version = next(version for version in document["spec"]["versions"] if version["name"] == "v1")
        schema = version["schema"]["openAPIV3Schema"]
        remove_descriptions(schema)
        adapt(kind, schema)
        lines.append(f"{kind} {json.dumps(schema, sort_keys=True, separators=(',', ':'))}\n")
    return "".join(lines).encode()


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--check", action="store_true", help="write nothing, and fail if the file is outdated")
    is_check = parser.parse_args().check

    text = rules()
    if OUTPUT.exists() and gzip.decompress(OUTPUT.read_bytes()) == text:
        return 0
    if is_check:
        print(f"{OUTPUT.name} is outdated: run {Path(__file__).name}", file=sys.stderr)
        return 1

    OUTPUT.write_bytes(gzip.compress(text, mtime=0))
    return 0


if __name__ == "__main__":
    sys.exit(main())
