"""The aggregated API of the lived-in cluster: the namespaced kind Report, stored in memory."""

import re
import threading
import uuid
from typing import Any

GROUP_VERSION = "reports.lived-in.test/v1"
PATH = re.compile(rf"/apis/{GROUP_VERSION}(?:/namespaces/(?P<namespace>[^/]+))?/reports(?:/(?P<name>[^/]+))?")
RESOURCE = {
    "name": "reports",
    "singularName": "report",
    "kind": "Report",
    "namespaced": True,
    "verbs": ["create", "delete", "deletecollection", "get", "list"],
}

Json = dict[str, Any]

# By namespace and name.
stored: dict[tuple[str, str], Json] = {}
lock = threading.Lock()


def failure(code: int, reason: str) -> tuple[int, Json]:
    return code, {"apiVersion": "v1", "kind": "Status", "status": "Failure", "code": code, "reason": reason}


def handle(method: str, path: str, body: Any) -> tuple[int, Json]:
    if path == f"/apis/{GROUP_VERSION}":
        discovery = {"groupVersion": GROUP_VERSION, "resources": [RESOURCE]}
        return 200, {"apiVersion": "v1", "kind": "APIResourceList", **discovery}

    match = PATH.fullmatch(path)
    if not match:
        return failure(404, "NotFound")

    with lock:
        if method == "POST":
            return create(match["namespace"], body)
        if match["name"]:
            return handle_object(method, (match["namespace"], match["name"]))
        return handle_collection(method, match["namespace"])


def create(namespace: str, report: Json) -> tuple[int, Json]:
    key = (namespace, report["metadata"]["name"])
    if key in stored:
        return failure(409, "AlreadyExists")

    report["metadata"] |= {"namespace": namespace, "uid": str(uuid.uuid4()), "resourceVersion": "1"}
    stored[key] = report
    return 201, report


def handle_object(method: str, key: tuple[str, str]) -> tuple[int, Json]:
    if key not in stored:
        return failure(404, "NotFound")
    return 200, stored.pop(key) if method == "DELETE" else stored[key]


def handle_collection(method: str, namespace: str | None) -> tuple[int, Json]:
    keys = [key for key in stored if namespace in (None, key[0])]
    items = [stored.pop(key) if method == "DELETE" else stored[key] for key in keys]
    metadata = {"resourceVersion": "1"}
    return 200, {"apiVersion": GROUP_VERSION, "kind": "ReportList", "metadata": metadata, "items": items}
