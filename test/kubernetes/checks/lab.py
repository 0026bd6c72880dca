"""A lab beside the cluster with kubelets: the same commands and charts work there, and the same manifests look the same."""

import copy
import difflib
import re
from pathlib import Path

import charts
import deployments
from cluster import Cluster
from machine import command
from wait import until

MANIFESTS = Path(__file__).with_name("lab.yaml")
KUBECTL = "kubectl --namespace same"
TABLES = ("pods", "deployments", "replicasets", "statefulsets", "daemonsets", "jobs", "cronjobs", "services", "pvc")
# What a kubelet writes about each pod, beyond its row.
STATUS = {
    "NAME": ".metadata.name",
    "PHASE": ".status.phase",
    "QOS": ".status.qosClass",
    "CONDITIONS": ".status.conditions[*].type",
    "HOLD": ".status.conditions[*].status",
    "REASONS": ".status.conditions[*].reason",
    "STARTED": ".status.containerStatuses[*].started",
    "WAITS": ".status.containerStatuses[*].state.waiting.reason",
    "CODE": ".status.containerStatuses[*].state.terminated.exitCode",
    "MESSAGE": ".status.containerStatuses[*].state.terminated.message",
    "INIT": ".status.initContainerStatuses[*].state.terminated.reason",
}
# What differs between any two clusters, and what stands for it.
VARIABLE = (
    (r"\b(\d+[hms])+\b", "TIME"),
    (r"\b\d+(\.\d+){3}\b", "ADDRESS"),
    (r"pvc-[0-9a-f-]{36}", "VOLUME"),
    (r"-[bcdfghjklmnpqrstvwxz2456789]{5}\b", "-XXXXX"),
    (r" +", " "),
)
# What differs on purpose, and why. docs/lab-reference.md has the same reasons.
INTENDED = {
    r"(?m)^unknown-image .*\n": "a lab has a stand-in for every image, where a kubelet cannot pull it",
    r"(?<= 128 ).*/missing.*": "a lab says how to add a missing program, where containerd repeats runc's error",
}
# Shows that both have got somewhere: two empty lists are the same too.
EXPECTED = (
    "crashes-once 1/1 Running 1",
    "fails 0/1 Error",
    "sidecar 2/2 Running",
    "web 2/2",
    "store 2/2",
    "agent 3 3 3",
    "once Complete",
)


def check(cluster: Cluster) -> None:
    program = cluster.svcnet.svcnet
    command(program, "lab", "up")
    try:
        lab = copy.copy(cluster)
        lab.svcnet = copy.copy(cluster.svcnet)
        lab.svcnet.place = [program, "lab", "exec", "n1"]
        compare(cluster, lab)
        deployments.check(lab)
        charts.created(lab)
    finally:
        command(program, "lab", "down")


def compare(cluster: Cluster, lab: Cluster) -> None:
    for each in (cluster, lab):
        each.svcnet.run("kubectl create namespace same", f"{KUBECTL} apply -f {MANIFESTS}")

    def differences() -> str:
        theirs, ours = rows(cluster), rows(lab)
        missing = [f"no row {start!r}" for start in EXPECTED if not any(row.startswith(start) for row in theirs)]
        return "\n".join([*missing, *difflib.unified_diff(theirs, ours, "kubelets", "lab", n=0, lineterm="")])

    until("the lab shows what the kubelets show", lambda: not differences(), 180, differences)
    for each in (cluster, lab):
        each.svcnet.run("kubectl delete namespace same --timeout=120s")


def rows(cluster: Cluster) -> list[str]:
    columns = ",".join(f"{title}:{path}" for title, path in STATUS.items())
    lines = [f"{KUBECTL} get {table}" for table in TABLES]
    text = cluster.svcnet.run(*lines, f"{KUBECTL} get pods -o 'custom-columns={columns}'")
    for pattern, replacement in VARIABLE:
        text = re.sub(pattern, replacement, text)
    for pattern in INTENDED:
        text = re.sub(pattern, "", text)
    return sorted(text.splitlines())
