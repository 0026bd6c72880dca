"""Gets kube-apiserver's validation errors for an apply that empties a map or list, or omits all its items.

kube-apiserver replaces such a value by null, and reports the null instead of some of the real errors
(structured-merge-diff, issue 305). An update with the same content is not affected.
"""

import re
from dataclasses import replace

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
    nulls = set(NULL.findall(reference.body["message"]))
    sent = {path for path, _ in leaves(step.body)}
    omitted = {path for path in nulls - sent if has_items(before, path) and not has_items(step.body, path)}
    if not omitted and emptied.isdisjoint(nulls):
        return answers

    version, _, below = step.target.partition("?")[0].partition("/")
    url = f"{served.collection(version)}/{below}?dryRun=All"
    content = overlaid(without(before, omitted), step.body, schema(served, version))
    update = served.both.kubernetes.client.ask("PUT", url, content)
    return (update, svcnet) if update.status == 422 else answers


def per_null(answers: Answers) -> list[Answers]:
    """Splits a refusal whose only errors are several nulls, so that each field needs an explanation of its own."""
    reference, svcnet = answers
    if reference.status != 422 or not svcnet.accepted:
        return [answers]

    # The cause without a field only says that the rules were skipped.
    causes = [cause for cause in reference.body.get("details", {}).get("causes", []) if cause.get("field") != "<nil>"]
    if len(causes) < 2 or not all(NULL.match(cause["message"]) for cause in causes):
        return [answers]

    title = reference.body["message"].partition(": ")[0]
    bodies = [{"message": f"{title}: {cause['field']}: {cause['message']}", "details": {"causes": [cause]}} for cause in causes]
    return [(replace(reference, body=body), svcnet) for body in bodies]


def without(value: Json, paths: set[str], prefix: str = "") -> Json:
    if not isinstance(value, dict):
        return value
    return {name: without(item, paths, f"{prefix}{name}.") for name, item in value.items() if prefix + name not in paths}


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
