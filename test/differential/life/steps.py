"""Carries out the steps of `stories`."""

from .. import nodes
from ..both import create_namespace
from ..case import Json, Step
from ..difference import fields
from ..programs import Failure
from . import taints, view
from .cache import CASE, KINDS, path
from .cluster import Cluster
from .kubelet import GRACE_PERIOD, HEALTHY, HEARTBEAT, Kubelet
from .stories import WORKLOADS

# Seconds to wait after steps to which the right reaction is none.
HOLD = {"post only the status of": GRACE_PERIOD + HEARTBEAT, "renew the Lease of": HEARTBEAT}


def set_up(cluster: Cluster) -> None:
    for client in cluster.clients:
        create_namespace(client, cluster.name)
    create(cluster, "Service", {"spec": {"selector": {CASE: cluster.name}, "ports": [{"port": 80}]}})
    for kubelet in cluster.kubelets.values():
        register(cluster, kubelet)


def register(cluster: Cluster, kubelet: Kubelet) -> None:
    kubelet.observe(HEALTHY)
    kubelet.is_registered = True
    answers = cluster.ask("Node, create", "POST", path("Node"), kubelet.node())
    if not all(answer.accepted for answer in answers):
        raise Failure(f"cannot register {kubelet.name}: {answers[0]} | {answers[1]}")
    cluster.differences += fields("Node, create", *(view.node_view(answer.body) for answer in answers))


def do(cluster: Cluster, step: Step) -> None:
    if step.target in WORKLOADS:
        change_workload(cluster, step)
        return

    kubelet = cluster.kubelets[step.target]
    if step.action == "recover" and not kubelet.is_registered:
        register(cluster, kubelet)
    if kubelet.is_registered:
        change_host(cluster, kubelet, step)


def change_host(cluster: Cluster, kubelet: Kubelet, step: Step) -> None:
    match step.action:
        case "disconnect":
            kubelet.silence()
        case "power off":
            kubelet.silence()
            kubelet.boots += 1
        case "reboot":
            kubelet.silence()
            kubelet.boots += 1
            report(cluster, kubelet, {"Ready": "False"})
        case "recover":
            kubelet.renews_lease, kubelet.posts_status, kubelet.syncs_pods = True, False, True
            report(cluster, kubelet, HEALTHY)
        case "report":
            report(cluster, kubelet, step.body)
        case "renew the Lease of":
            kubelet.renews_lease = True
        case "post only the status of":
            kubelet.renews_lease, kubelet.posts_status = False, True
            report(cluster, kubelet, {})
        case "set the clock of":
            kubelet.clock_offset = step.body
            # Kubernetes ignores renewals with an earlier time until the next status.
            if kubelet.readiness != "Unknown":
                report(cluster, kubelet, {})
        case _:
            administer(cluster, kubelet, step)


def report(cluster: Cluster, kubelet: Kubelet, conditions: dict[str, str]) -> None:
    kubelet.observe(conditions)
    kubelet.renews_lease |= kubelet.is_silent
    if kubelet.renews_lease:
        cluster.renew_lease(kubelet)
    cluster.post_status(kubelet)


def administer(cluster: Cluster, kubelet: Kubelet, step: Step) -> None:
    subject, url = f"Node, {step.action}", f"{path('Node')}/{kubelet.name}"
    match step.action:
        case "cordon" | "uncordon":
            cluster.ask(subject, "PATCH", url, {"spec": {"unschedulable": step.action == "cordon"}})
        case "taint" | "untaint":
            added = [dict(zip(("key", "effect"), step.body.split(":"), strict=True))] if step.body else []
            for side, objects in enumerate(cluster.objects()):
                kept = [taint for taint in taints.of(objects["Node", kubelet.name]) if taint["key"] in taints.MANAGED]
                cluster.send(side, "PATCH", url, {"spec": {"taints": kept + added}})
        case "delete":
            kubelet.silence()
            kubelet.is_registered = False
            cluster.ask(subject, "DELETE", url)
        case "delete the Lease of":
            for client in cluster.clients:
                client.ask("DELETE", f"{nodes.LEASES}/{kubelet.name}")
        case "evict a pod of":
            evict(cluster, kubelet.name)
        case other:
            raise ValueError(other)


def evict(cluster: Cluster, node: str) -> None:
    """Skips DaemonSets, as `kubectl drain` does."""
    reference, svcnet = map(view.pods, cluster.objects())
    for name, pod in reference.items():
        is_drained = pod["spec"].get("nodeName") == node and not view.pinned_node(pod)
        if is_drained and not view.is_terminating(pod) and name in svcnet:
            eviction = {"apiVersion": "policy/v1", "kind": "Eviction"}
            cluster.ask_pod((pod, svcnet[name]), "POST", "/eviction", [eviction] * 2)
            return


def change_workload(cluster: Cluster, step: Step) -> None:
    kind, name = step.target, step.target.lower()
    subject, url = f"{kind}, {step.action}", f"{path(kind, cluster.name)}/{name}"
    match step.action:
        case "create":
            create(cluster, kind, manifest(kind, cluster.name, step.body))
        case "protect":
            create(cluster, "PodDisruptionBudget", {"spec": {"selector": {"matchLabels": {"app": name}}} | step.body})
        case "scale":
            cluster.ask(subject, "PATCH", url, {"spec": {"replicas": step.body}})
        case "roll out":
            cluster.is_rolling_out |= kind == "Deployment"
            template = {"spec": {"containers": [{"name": "c", "image": step.body}]}}
            cluster.ask(subject, "PATCH", url, {"spec": {"template": template}})
        case other:
            raise ValueError(other)


def create(cluster: Cluster, kind: str, content: Json) -> None:
    metadata = content.get("metadata", {}) | {"name": kind.lower()}
    body = content | {"apiVersion": KINDS[kind][0], "kind": kind, "metadata": metadata}
    cluster.ask(f"{kind}, create", "POST", path(kind, cluster.name), body)


def manifest(kind: str, case: str, additions: Json) -> Json:
    labels = {"app": kind.lower(), CASE: case}
    pod = {
        "containers": [{"name": "c", "image": "v1"}],
        "nodeSelector": {CASE: case},
        "restartPolicy": "Never" if kind == "Job" else "Always",
        "schedulerName": "simulated",
    }
    template = {"metadata": {"labels": labels}, "spec": pod | additions.get("pod", {})}
    if kind == "Pod":
        return template
    selector = {} if kind in ("Job", "ReplicationController") else {"selector": {"matchLabels": labels}}
    return {"spec": {"template": template} | selector | additions.get("spec", {})}
