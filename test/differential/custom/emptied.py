"""Gets kube-apiserver's validation errors for an apply that empties a map or list.

kube-apiserver replaces such a value by null, and reports the null instead of some of the real errors
(structured-merge-diff, issue 305). An update with the same content is not affected.
"""

import re

from ..case import Json, Step
from ..difference import leaves
from .circumstances import has_items, schema
from .served import Answers, Served

NULL = re.compile(r'Invalid value: "null": (\S+) in body must be of type (?:object|array)')


def with_errors_of_update(answers: Answers, served: Served, step: Step, before: Json) -> Answers:
    """Replaces kube-apiserver's answer only if both servers refuse the apply, and it refuses the update too."""
    reference, svcnet = answers
    if not step.action.startswith("apply") or (reference.status, svcnet.status) != (422, 422):
        return answers

    emptied = {path for path, value in leaves(step.body) if value in ({}, []) and has_items(before, path)}
    if emptied.isdisjoint(NULL.findall(reference.body["message"])):
        return answers

    version, _, below = step.target.partition("?")[0].partition("/")
    url = f"{served.collection(version)}/{below}?dryRun=All"
    update = served.both.kubernetes.client.ask("PUT", url, overlaid(before, step.body, schema(served, version)))
    return (update, svcnet) if update.status == 422 else answers


def overlaid(stored: Json, applied: Json, of: Json) -> Json:
    """Ignores owners and list types. Where that changes the errors, the run reports a difference."""
    if not isinstance(stored, dict) or not isinstance(applied, dict) or not applied:
        return applied
    if of.get("x-kubernetes-map-type") == "atomic":
        return applied

    result = dict(stored)
    for name, value in applied.items():
        field = of.get("properties", {}).get(name, of.get("additionalProperties", {}))
        result[name] = overlaid(stored.get(name), value, field)
    return result
