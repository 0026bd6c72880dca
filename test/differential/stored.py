"""Stored objects without what each server chooses by itself."""

from copy import deepcopy
from typing import Any

from . import facts
from .difference import Difference, leaves, without_indices

CHOSEN = ("uid", "resourceVersion", "creationTimestamp", "managedFields", "selfLink", "generateName")
# In a change: removes the field.
REMOVED = "(removed)"
EMPTY = ("''", "[]", "{}", "0", "False")


def words(document: Any) -> set[str]:
    """Every value that the input contains, as text."""
    return {str(value) for _, value in leaves(document)}


def with_facts(differences: list[Difference], inputs: list[Any]) -> list[Difference]:
    """`inputs` are the documents and changes that the client has sent so far."""
    sent = {(without_indices(path), repr(value)) for document in inputs for path, value in leaves(document)}
    # A field whose members the client removed is empty too.
    sent |= {(path.rpartition(".")[0], "{}") for path, value in sent if value in ("None", repr(REMOVED))}
    has_empty = any(value in EMPTY for _, value in sent)

    found = []
    for difference in differences:
        if (difference.field, difference.svcnet) in sent:
            difference = difference.given(facts.SENT)
        found.append(difference.given(facts.SENT_EMPTY) if has_empty else difference)
    return found


def comparable(document: dict[str, Any], given: set[str]) -> dict[str, Any]:
    """The object with a fixed text for each name, address, port and time that the input did not give."""
    document = deepcopy(document)
    metadata = document.get("metadata", {})
    for key in CHOSEN:
        metadata.pop(key, None)
    if metadata.get("name") not in given:
        metadata["name"] = "(generated)"
    if document.get("kind") == "Service":
        service(document.get("spec") or {}, given)
    if "lastPhaseTransitionTime" in (document.get("status") or {}):
        document["status"]["lastPhaseTransitionTime"] = "(a time)"
    return document


def service(spec: dict[str, Any], given: set[str]) -> None:
    def address(ip: str) -> str:
        return ip if ip in given or ip in ("None", "") else "(any IPv6)" if ":" in ip else "(any IPv4)"

    if spec.get("clusterIP"):
        spec["clusterIP"] = address(spec["clusterIP"])
    if spec.get("clusterIPs"):
        spec["clusterIPs"] = [address(ip) for ip in spec["clusterIPs"]]
    for holder, key in [*((port, "nodePort") for port in spec.get("ports") or []), (spec, "healthCheckNodePort")]:
        if holder.get(key) and str(holder[key]) not in given:
            holder[key] = "(any)"
