"""The EndpointSlices and Endpoints that the controllers of both sides write."""

import json
import time
from typing import Any

from .both import Both, Side
from .cluster import Namespace
from .difference import MISSING, Difference, fields
from .pace import slowness

# Seconds without a change on either side after which no more is expected.
QUIET = 2.0
TIMEOUT = 15.0
# Seconds to wait for retries of kube-controller-manager: seven failures in a row.
RETRY_TIMEOUT = 130.0
TRIGGER = "endpoints.kubernetes.io/last-change-trigger-time"

View = dict[tuple[str, str], dict[str, Any]]
"""By kind and name."""


def settle(both: Both, namespace: Namespace) -> list[Difference]:
    """Waits until both sides agree, or until neither changes any more and Kubernetes has no retry pending."""
    begin = changed = time.monotonic()
    last = None
    while True:
        views = [view(side, namespace) for side in both.sides]
        found = compare(*views)
        now = time.monotonic()
        if views != last:
            last, changed = views, now
        if not found:
            return found

        retry = min(both.kubernetes.retries.deadline(namespace.name), begin + RETRY_TIMEOUT)
        if now - max(changed, retry) > QUIET * slowness() or now - max(begin, retry) > TIMEOUT * slowness():
            return found
        time.sleep(0.1)


def compare(kubernetes: View, svcnet: View) -> list[Difference]:
    found = []
    for kind, name in sorted(kubernetes.keys() | svcnet.keys()):
        left, right = kubernetes.get((kind, name)), svcnet.get((kind, name))
        if left and right:
            found += fields(kind, left, right)
        else:
            what = "exists in Kubernetes only" if left else "exists in svcnet only"
            found.append(Difference(kind, "", what, *(f"{name} {text(side)}" if side else MISSING for side in (left, right))))
    return found


def view(side: Side, namespace: Namespace) -> View:
    """What the controllers wrote. How they spread the endpoints of a Service over slices may differ."""
    seen: View = {}
    for item in side.client.ask("GET", namespace.slices).body["items"]:
        metadata = item["metadata"]
        labels = metadata.get("labels") or {}
        ports = " ".join(sorted(map(text, item.get("ports") or [])))
        service = labels.get("kubernetes.io/service-name")
        name = f"{service}, {item['addressType']}, ports {ports}"
        entry = seen.setdefault(("EndpointSlice", name), {"labels": labels, "annotations": annotations(metadata)})
        entry["owner"] = [
            {key: owner.get(key) for key in ("kind", "name", "controller")} for owner in metadata.get("ownerReferences") or []
        ]
        for endpoint in item.get("endpoints") or []:
            shown = endpoint | {"targetRef": reference(endpoint)}
            if for_zones := (endpoint.get("hints") or {}).get("forZones"):
                # Kubernetes redistributes the endpoints of changed slices alone, in the order of a Go map (`redistributeHints`), and
                # svcnet keeps hints that are still balanced. So how many endpoints a zone has is compared, not which.
                shown["hints"] = endpoint["hints"] | {"forZones": len(for_zones)}
                hinted = seen.setdefault(("hints", f"{service}, {item['addressType']}"), {"zones": []})
                hinted["zones"] = sorted([*hinted["zones"], *(zone["name"] for zone in for_zones)])
            entry[f"endpoints[{endpoint['addresses'][0]}]"] = shown
    for item in side.client.ask("GET", f"{namespace.path}/endpoints").body["items"]:
        metadata = item["metadata"]
        subsets = sorted(map(text, map(subset, item.get("subsets") or [])))
        seen["Endpoints", metadata["name"]] = {
            "labels": metadata.get("labels"),
            "annotations": annotations(metadata),
            "subsets": subsets,
        }
    return seen


def subset(value: dict[str, Any]) -> dict[str, list[str]]:
    ready, unready = (
        sorted(text(address | {"targetRef": reference(address)}) for address in value.get(key) or [])
        for key in ("addresses", "notReadyAddresses")
    )
    return {"addresses": ready, "notReadyAddresses": unready, "ports": sorted(map(text, value.get("ports") or []))}


def annotations(metadata: dict[str, Any]) -> dict[str, str]:
    return {key: value for key, value in (metadata.get("annotations") or {}).items() if key != TRIGGER}


def reference(endpoint: dict[str, Any]) -> dict[str, Any]:
    """The pod, without its uid, which differs."""
    target = endpoint.get("targetRef") or {}
    return {key: target.get(key) for key in ("kind", "name")}


def text(value: Any) -> str:
    return json.dumps(value, sort_keys=True)
