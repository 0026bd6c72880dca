"""Establishes the facts about a write of a custom resource. They come from the input and from kube-apiserver alone."""

import re

from .. import facts
from ..case import Json, Step
from ..client import APPLY
from ..difference import Difference, leaves
from .conflicts import is_spec_owned_in_other_versions
from .definitions import KIND
from .schemas import PRESERVE
from .served import Served

VERSION = re.compile(r"\.example\.com/(\w+)")


def stored(served: Served, step: Step) -> Json:
    """kube-apiserver's object that the step writes, if any."""
    version, *below = step.target.partition("?")[0].split("/")
    if not below or step.body is None:
        return {}
    answer = served.both.kubernetes.client.ask("GET", f"{served.collection(version)}/{below[0]}")
    return answer.body if answer.accepted else {}


def explained(differences: list[Difference], served: Served, step: Step, before: Json, answer: Json) -> list[Difference]:
    if not differences or step.body is None:
        return differences

    version = step.target.partition("/")[0]
    found = []
    if any(value is None for _, value in leaves(step.body)):
        found.append(facts.SENT_NULL)
    # Shrinking may have removed the step's version from the definition.
    if version in served.versions() and has_unknown_field(step.body, schema(served, version)):
        found.append(facts.SENT_UNKNOWN)
    if versions(str(before.get("metadata", {}).get("managedFields"))) - {version}:
        found.append(facts.OTHER_VERSIONS)
    if is_spec_owned_in_other_versions(answer, before, version):
        found.append(facts.SPEC_IN_OTHER_VERSIONS)
    is_suspect = any(each.field == "managedFields" or each.reference.startswith("500 ") for each in differences)
    if is_suspect and is_mismatched(served, step, before):
        found.append(facts.MISMATCH)

    result = []
    for difference in differences:
        if versions(difference.field) - {version}:
            difference = difference.given(facts.OTHER_VERSION)
        if has_items(before, difference.field) and not has_items(step.body, difference.field):
            difference = difference.given(facts.OMITTED)
        result.append(difference.given(*found))
    return result


def has_items(document: Json, field: str) -> bool:
    return any(path.startswith((f"{field}.", f"{field}[")) for path, _ in leaves(document))


def versions(text: str) -> set[str]:
    return set(VERSION.findall(text))


def schema(served: Served, version: str) -> Json:
    return next(each for each in served.spec["versions"] if each["name"] == version)["schema"]["openAPIV3Schema"]


def has_unknown_field(value: Json, of: Json) -> bool:
    if isinstance(value, list):
        return any(has_unknown_field(item, of.get("items", {})) for item in value)
    if not isinstance(value, dict):
        return False

    for name, item in value.items():
        field = of.get("properties", {}).get(name, of.get("additionalProperties"))
        if field is None and name != "metadata" and not of.get(PRESERVE):
            return True
        if field is not None and has_unknown_field(item, field):
            return True
    return False


def is_mismatched(served: Served, step: Step, before: Json) -> bool:
    """Server-side apply of a new object fails with 500 if its content does not have the schema's types."""
    sent = step.body if isinstance(step.body, dict) else {}
    for version in served.versions():
        url = f"{served.collection(version)}/probe?dryRun=All&fieldManager=probe"
        for document in (before, stored(served, step), sent):
            content = {key: document[key] for key in ("spec", "status") if key in document}
            body = {"apiVersion": f"{served.group}/{version}", "kind": KIND, "metadata": {"name": "probe"}} | content
            if served.both.kubernetes.client.ask("PATCH", url, body, APPLY).status == 500:
                return True
    return False
