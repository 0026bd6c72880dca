"""Both schedulers read from kube-apiserver. This checks that svcnet's API server would give them the same pods."""

from ..both import Both
from ..case import Json, Step
from ..difference import Difference, acceptance, fields, leaves
from .store import path

# Admission of pods reads these, so svcnet's API server needs them too.
CLASSES = ("priorityclasses", "runtimeclasses")
POD_FIELDS = (
    *("affinity", "nodeSelector", "overhead", "priority", "resources"),
    *("schedulerName", "schedulingGates", "tolerations", "topologySpreadConstraints"),
)
CONTAINER_FIELDS = ("ports", "resources", "restartPolicy")


def compare(both: Both, pod: Step) -> list[Difference]:
    namespace, _, name = pod.target.partition("/")
    metadata = pod.body.get("metadata", {}) | {"name": name}
    body = {"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": pod.body.get("spec")}
    answers = both.ask("POST", f"{path('pods', f'{namespace}/')}?dryRun=All", body)
    if not all(answer.accepted for answer in answers):
        return acceptance("admitted pod", *answers)
    return fields("admitted pod", *(scheduling_fields(answer.body["spec"]) for answer in answers), target=pod.target)


def scheduling_fields(spec: Json) -> Json:
    """The values by path. Among the empty ones, only a label selector means something."""
    kept = {field: spec.get(field) for field in POD_FIELDS}
    for group in ("initContainers", "containers"):
        containers = spec.get(group) or []
        kept[group] = [{field: container.get(field) for field in CONTAINER_FIELDS} for container in containers]
    return {
        field: value
        for field, value in leaves(kept)
        if value not in (None, "", [], {}) or field.endswith(("labelSelector", "namespaceSelector"))
    }
