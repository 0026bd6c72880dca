"""The objects of one API server, kept current by watches. Polling for many cases would overload the server."""

import http.client
import threading
from contextlib import closing

from ..both import Side
from ..case import Json
from ..client import Client

KINDS = {
    "Node": ("v1", "nodes"),
    "Pod": ("v1", "pods"),
    "Service": ("v1", "services"),
    "Endpoints": ("v1", "endpoints"),
    "EndpointSlice": ("discovery.k8s.io/v1", "endpointslices"),
    "PodDisruptionBudget": ("policy/v1", "poddisruptionbudgets"),
    "ReplicationController": ("v1", "replicationcontrollers"),
    "ReplicaSet": ("apps/v1", "replicasets"),
    "Deployment": ("apps/v1", "deployments"),
    "StatefulSet": ("apps/v1", "statefulsets"),
    "DaemonSet": ("apps/v1", "daemonsets"),
    "Job": ("batch/v1", "jobs"),
}
# The label of a Node whose value is the namespace of its case.
CASE = "example.com/case"

Objects = dict[tuple[str, str], Json]
"""By kind and name."""


def path(kind: str, namespace: str = "") -> str:
    group, plural = KINDS[kind]
    scope = f"/namespaces/{namespace}" if namespace else ""
    return f"/{'api' if group == 'v1' else 'apis'}/{group}{scope}/{plural}"


class Cache:
    def __init__(self, side: Side) -> None:
        self.side = side
        self.lock = threading.Lock()
        self.closed = threading.Event()
        self.cases: dict[str, Objects] = {}
        for kind in KINDS:
            threading.Thread(target=self.follow, args=(kind,), daemon=True).start()

    def objects(self, case: str) -> Objects:
        with self.lock:
            return dict(self.cases.get(case, {}))

    def connect(self) -> Client:
        return Client(self.side.client.namespace, self.side.kubeconfig)

    def follow(self, kind: str) -> None:
        while not self.closed.is_set():
            client = self.connect()
            try:
                with closing(client.connection):
                    self.list_and_watch(client, kind)
            except (http.client.HTTPException, OSError):
                pass
            self.closed.wait(0.2)

    def list_and_watch(self, client: Client, kind: str) -> None:
        answer = client.ask("GET", path(kind))
        if not answer.accepted:
            return
        with self.lock:
            for case, objects in self.cases.items():
                self.cases[case] = {key: item for key, item in objects.items() if key[0] != kind}
            for item in answer.body["items"]:
                self.apply(kind, "ADDED", item)

        for event in client.watch(path(kind), answer.body["metadata"]["resourceVersion"]):
            if event["type"] == "ERROR" or self.closed.is_set():
                return
            with self.lock:
                self.apply(kind, event["type"], event["object"])

    def apply(self, kind: str, change: str, item: Json) -> None:
        metadata = item["metadata"]
        case = metadata.get("namespace") or metadata.get("labels", {}).get(CASE, "")
        objects = self.cases.setdefault(case, {})
        if change == "DELETED":
            objects.pop((kind, metadata["name"]), None)
        else:
            objects[kind, metadata["name"]] = item

    def close(self) -> None:
        self.closed.set()
