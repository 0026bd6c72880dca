"""The comparable content of intercepted requests and their answers."""

from ..case import Json, Step
from ..client import Answer
from ..custom.answers import comparable, without_go_names


def subject(step: Step) -> str:
    """As in `replace deployments/scale`."""
    resource, _, _, *subresource = step.target.split("/")
    return f"{step.action} {'/'.join((resource.partition('.')[0], *subresource))}"


def outcome(answer: Answer) -> Json:
    shown = {"code": answer.status, "warnings": sorted(map(without_go_names, answer.warnings))}
    if answer.accepted:
        return shown | {"object": content(answer.body)}
    return shown | {"reason": answer.body.get("reason"), "message": without_go_names(answer.body.get("message", ""))}


def content(document: Json) -> Json:
    """Without the owners of fields, which the parts `apply` and `custom` compare."""
    if not document:
        return None
    return {key: value for key, value in comparable(document).items() if key != "managedFields"}
