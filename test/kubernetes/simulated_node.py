"""A node without containers: it reports pods as running, and serves their usage as a kubelet does."""

import hashlib
import json
import ssl
import threading
from datetime import UTC, datetime
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

from machine import STATE, command

Object = dict[str, Any]

NAME = "simulated"
KUBELET_PORT = 10250
# The autoscaler ignores the CPU usage of pods that have just started.
STARTED = "2020-01-01T00:00:00Z"


def create(*objects: Object) -> None:
    command("kubectl", "create", "--validate=false", "--filename=-", input="\n".join(map(json.dumps, objects)))


def get(*arguments: str) -> Object:
    found: Object = json.loads(command("kubectl", "get", *arguments, "--output=json"))
    return found


def remove_pod(name: str) -> None:
    """Confirms the deletion of a pod."""
    command("kubectl", "delete", "pod", name, "--grace-period=0", "--force", "--ignore-not-found")


class SimulatedNode:
    """Has one core. Its pods have one container, which is named `main`."""

    def __init__(self, address: str) -> None:
        self.address = address
        # The running pods share this usage equally.
        self.millicores = 0
        self.running: list[str] = []

    def start(self) -> None:
        resources = {"cpu": "1", "memory": "1Gi", "pods": "110"}
        node = {
            "apiVersion": "v1",
            "kind": "Node",
            "metadata": {"name": NAME, "annotations": {"svcnet.io/kubelet-certificate": self.serve()}},
            "status": {
                "addresses": [{"type": "InternalIP", "address": self.address}],
                "allocatable": resources,
                "capacity": resources,
                "conditions": [{"type": "Ready", "status": "True"}],
                "daemonEndpoints": {"kubeletEndpoint": {"Port": KUBELET_PORT}},
                "nodeInfo": {"kubeletVersion": "v1.34.3"},
            },
        }
        lease = {
            "apiVersion": "coordination.k8s.io/v1",
            "kind": "Lease",
            "metadata": {"name": NAME, "namespace": "kube-node-lease"},
            "spec": {"leaseDurationSeconds": 86400},
        }
        create(node, lease)

    def sync_pods(self) -> int:
        """Starts the pods that are bound here, and removes terminating ones. Returns the number that run."""
        running = []
        for pod in get("pods", f"--field-selector=spec.nodeName={NAME}")["items"]:
            name = pod["metadata"]["name"]
            if "deletionTimestamp" in pod["metadata"]:
                remove_pod(name)
                continue

            if pod["status"].get("phase") != "Running":
                ready = {"type": "Ready", "status": "True", "lastTransitionTime": STARTED}
                patch = json.dumps({"status": {"phase": "Running", "startTime": STARTED, "conditions": [ready]}})
                command("kubectl", "patch", "pod", name, "--subresource=status", "--patch", patch)
            running.append(name)

        self.running = running
        return len(running)

    def summary(self) -> Object:
        now = datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
        running = self.running
        pods = []
        for name in running:
            container = {
                "name": "main",
                "cpu": {"time": now, "usageNanoCores": self.millicores * 1_000_000 // len(running)},
                "memory": {"time": now, "workingSetBytes": 1 << 20},
            }
            pods.append({"podRef": {"namespace": "default", "name": name}, "containers": [container]})
        return {"node": {"nodeName": NAME}, "pods": pods}

    def serve(self) -> str:
        """Serves the Summary API, and returns the SHA-256 of its certificate."""
        key = STATE / "kubelet.key"
        certificate = STATE / "kubelet.crt"
        files = ("-keyout", str(key), "-out", str(certificate))
        command("openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-subj", f"/CN={NAME}", *files)
        node = self

        class Handler(BaseHTTPRequestHandler):
            protocol_version = "HTTP/1.1"

            def do_GET(self) -> None:
                body = json.dumps(node.summary()).encode()
                self.send_response(200)
                self.send_header("Content-Type", "application/json")
                self.send_header("Content-Length", str(len(body)))
                self.end_headers()
                self.wfile.write(body)

            def log_message(self, *_: object) -> None:
                pass

        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(certificate, key)
        server = ThreadingHTTPServer((self.address, KUBELET_PORT), Handler)
        server.socket = context.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        return hashlib.sha256(ssl.PEM_cert_to_DER_cert(certificate.read_text())).hexdigest()
