"""The application of one server, which appends numbered records to its volume, and its client."""

import contextlib
import http.client
import re
import threading
from http import HTTPStatus
from pathlib import Path

from host import Host

from mishaps.api import Api, Object, eventually, exchange
from mishaps.ledger import Ledger

NAMESPACE = "shop"
OBJECTS = f"/api/v1/namespaces/{NAMESPACE}"
PORT = 8080
WRITE_INTERVAL_SECONDS = 0.5
# Like a database, it takes an empty volume for a first start. Brackets tell a complete record from a torn one.
SERVER = rf"""
mkdir -p /www/cgi-bin
ln -sf /data/records /www/records
cat >/www/cgi-bin/add <<'END'
#!/bin/sh -e
echo "[$QUERY_STRING]" >>/data/records
sync /data/records /data
printf 'Content-Type: text/plain\r\n\r\nstored'
END
chmod +x /www/cgi-bin/add
trap 'exit 0' TERM
httpd -f -p {PORT} -h /www & wait $!
"""


def claim(name: str, node: str) -> Object:
    return {
        "metadata": {"name": name, "annotations": {"volume.kubernetes.io/selected-node": node}},
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Mi"}}},
    }


def pod_spec(claim_name: str) -> Object:
    container = {
        "name": "records",
        "image": "busybox",
        "imagePullPolicy": "IfNotPresent",
        "command": ["sh", "-ec", SERVER],
        "volumeMounts": [{"name": "data", "mountPath": "/data"}],
    }
    return {
        # Such a pod does not wait for the pod network, so it is the first to meet a missing disk.
        "hostNetwork": True,
        "automountServiceAccountToken": False,
        "terminationGracePeriodSeconds": 1,
        "containers": [container],
        "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": claim_name}}],
    }


def numbers(text: str) -> set[int]:
    return set(map(int, re.findall(r"\[(\d+)\]", text)))


class Application:
    def __init__(self, host: Host, api: Api) -> None:
        self.name = f"records-{host.name}"
        self.claim = f"{OBJECTS}/persistentvolumeclaims/{self.name}"
        self.host = host
        self.api = api
        self.ledger = Ledger(f"records of {host.name}")
        # Changes whenever the claim and the volume are separated, so that older copies of either do not match.
        self.binding = 0
        # Only then may `svcnet volume` be used. Otherwise, it would conceal a deletion that no step has caused.
        self.is_detached = False
        self.awaits_trash = False

    def create_claim(self, node: str) -> None:
        self.api.create(f"{OBJECTS}/persistentvolumeclaims", claim(self.name, node))

    def deploy(self) -> None:
        labels = {"app": self.name}
        template = {"metadata": {"labels": labels}, "spec": pod_spec(self.name)}
        spec = {"selector": {"matchLabels": labels}, "template": template}
        body = {"metadata": {"name": self.name}, "spec": spec}
        self.api.create(f"/apis/apps/v1/namespaces/{NAMESPACE}/deployments", body)

    def delete_claim(self) -> None:
        self.is_detached = True
        self.api.delete(self.claim)
        self.api.delete(f"{OBJECTS}/pods?labelSelector=app%3D{self.name}")

    def volume(self) -> str | None:
        """The URL path of the PersistentVolume, if the claim is bound and is not being deleted."""
        found = self.api.get(self.claim)
        if not found or "deletionTimestamp" in found["metadata"] or found["status"]["phase"] != "Bound":
            return None
        return f"/api/v1/persistentvolumes/{found['spec']['volumeName']}"

    def set_reclaim_policy(self, policy: str) -> None:
        volume = eventually(f"{self.name} is bound", self.volume)
        self.api.patch(volume, {"spec": {"persistentVolumeReclaimPolicy": policy}})

    def write_until(self, stop: threading.Event) -> None:
        while not stop.wait(WRITE_INTERVAL_SECONDS):
            with contextlib.suppress(OSError, RuntimeError):
                self.write()

    def write(self) -> None:
        number = self.ledger.next_number()
        if (answer := self._get(f"/cgi-bin/add?{number}")) != "stored":
            raise RuntimeError(f"{self.name} answers {answer!r}")
        self.ledger.acknowledge(number)

    def check(self) -> None:
        """Waits until the application accepts a record. It must then have all others."""

        def read() -> tuple[frozenset[int], set[int]]:
            self.write()
            return self.ledger.owed(), numbers(self._get("/records"))

        owed, found = eventually(f"{self.name} accepts a record", read)
        self.ledger.check(owed, found, "in the application's volume")

    def check_disk(self, root: Path) -> None:
        """The records are somewhere on the disk, if only in the trash."""
        owed = self.ledger.owed()
        found = {number for file in root.rglob("records") for number in numbers(file.read_text())}
        self.ledger.check(owed, found, "on the volumes' disk")

    def _get(self, path: str) -> str:
        status, text = exchange(http.client.HTTPConnection(self.host.address, PORT, timeout=10), "GET", path)
        if status != HTTPStatus.OK:
            raise RuntimeError(f"{self.name} answers {path} with {status}")
        return text
