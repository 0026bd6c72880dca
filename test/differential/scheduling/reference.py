"""The nodes that kube-scheduler finds feasible for a pod.

kube-scheduler passes the nodes that are left after all filters to an extender. This one rejects each with its name as
the reason. So the pod's condition lists them, and no pod is ever bound.
"""

import json
import re
from collections import Counter
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from itertools import count
from threading import Thread

from ..case import Json, Step
from ..kubernetes import NAMESPACE, Kubernetes
from ..namespaces import inside
from ..programs import Failure
from .store import DEFAULT_SCHEDULER, Refused, Store, is_ignored, polls, scheduled_condition, target_of

PROGRAM = "kube-scheduler"
FEASIBLE = re.compile(r"feasible<(.+?)>")
# The filters, by a part of their messages. Their counts show that the cases reach all of them.
FILTERS = {
    "NodeUnschedulable": "were unschedulable",
    "TaintToleration": "untolerated taint",
    "NodeAffinity": "Pod's node affinity",
    "NodePorts": "free ports",
    "NodeResourcesFit": "Insufficient|Too many pods",
    "VolumeRestrictions": "available disk|ReadWriteOncePod",
    "NodeVolumeLimits": "max volume count",
    "VolumeBinding": "PersistentVolume's|volumes to bind|free storage",
    "VolumeZone": "volume zone",
    "PodTopologySpread": "spread constraints",
    "InterPodAffinity": "affinity rules",
}


class Extender(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        names = json.loads(self.rfile.read(int(self.headers["Content-Length"])))["NodeNames"]
        answer = {"NodeNames": [], "FailedNodes": {name: f"feasible<{name}>" for name in names}}
        self.send_response(200)
        self.end_headers()
        self.wfile.write(json.dumps(answer).encode())

    def log_message(self, *_: object) -> None:
        pass


def configuration(kubeconfig: str, port: int) -> Json:
    return {
        "apiVersion": "kubescheduler.config.k8s.io/v1",
        "kind": "KubeSchedulerConfiguration",
        "clientConnection": {"kubeconfig": kubeconfig, "qps": 1000, "burst": 1000},
        "leaderElection": {"leaderElect": False},
        "podMaxBackoffSeconds": 1,
        # Preemption would delete the existing pods.
        "profiles": [
            {"schedulerName": PROGRAM, "plugins": {"multiPoint": {"disabled": [{"name": "DefaultPreemption"}]}}}
        ],
        "extenders": [
            {
                "urlPrefix": f"http://127.0.0.1:{port}",
                "filterVerb": "filter",
                "nodeCacheCapable": True,
                "httpTimeout": "60s",
            }
        ],
    }


def for_kube_scheduler(pod: Json) -> Json:
    """Hands a pod of the default scheduler, which is svcnet's, to kube-scheduler."""
    spec = pod.get("spec", {})
    if spec.get("schedulerName", DEFAULT_SCHEDULER) != DEFAULT_SCHEDULER:
        return pod
    return pod | {"spec": spec | {"schedulerName": PROGRAM}}


def feasible(message: str) -> frozenset[str]:
    return frozenset(FEASIBLE.findall(message))


def rejections(message: str) -> Counter[str]:
    return Counter(f"{name} rejections" for name, pattern in FILTERS.items() if re.search(pattern, message))


class Reference:
    def __init__(self, kubernetes: Kubernetes) -> None:
        self.programs = kubernetes.programs
        self.store = Store(kubernetes.client)
        self.rounds = count()
        with inside(NAMESPACE):
            self.extender = ThreadingHTTPServer(("127.0.0.1", 0), Extender)
        Thread(target=self.extender.serve_forever, daemon=True).start()

        file = kubernetes.files / "kube-scheduler.json"
        file.write_text(json.dumps(configuration(str(kubernetes.kubeconfig), self.extender.server_port)))
        kubernetes.start(PROGRAM, f"--config={file}", "--secure-port=0")

    def close(self) -> None:
        self.programs.stop(PROGRAM)
        self.extender.shutdown()
        self.extender.server_close()

    def messages(self, pods: list[Step]) -> dict[str, str]:
        """kube-scheduler's message by target. Pods that kube-apiserver refuses are missing."""
        suffix = f"-{next(self.rounds)}"
        created = []
        for pod in pods:
            try:
                self.store.create_pod(pod.target + suffix, for_kube_scheduler(pod.body))
            except Refused:
                continue
            created.append(pod.target)

        messages = {target: self.message(target + suffix) for target in created}
        self.store.clear()
        return messages

    def recount_ports(self) -> None:
        """kube-scheduler keeps a node's host ports in a set, so a pod that ends also frees a port that another one
        still has (`HostPortInfo.Remove`). An update of that pod adds it again."""
        patch = {"metadata": {"annotations": {"probe.test/round": str(next(self.rounds))}}}
        for pod in self.store.get("pods")["items"]:
            if pod["spec"].get("nodeName"):
                self.store.patch("pods", target_of(pod["metadata"]), patch)

    def message(self, target: str) -> str:
        for _ in polls():
            self.programs.check()
            pod = self.store.get("pods", target)
            condition = scheduled_condition(pod)
            message: str = condition.get("message", "")
            # The pod's own claims are created after it.
            lacks_claim = f"{pod['metadata']['name']}-own" in message
            if is_ignored(pod, PROGRAM) or (condition.get("reason") == "Unschedulable" and not lacks_claim):
                return message
        raise Failure(f"{PROGRAM} has not decided on {target}: {condition}\n{self.programs.tail(PROGRAM)}")
