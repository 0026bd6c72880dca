"""Both sides, which get the same requests."""

from functools import partial
from pathlib import Path
from typing import Any, Protocol

from .client import JSON, Answer, Client
from .intended import Table
from .kubernetes import Kubernetes
from .programs import Programs
from .svcnet import Svcnet


class Side(Protocol):
    name: str
    client: Client
    kubeconfig: Path

    def start_controllers(self) -> None: ...

    def start_proxy(self) -> None: ...

    def start_dns(self) -> None: ...


class Both:
    """Starts the API servers at once, and the other programs when a part first needs them."""

    def __init__(self, programs: Programs, table: Table) -> None:
        self.programs = programs
        self.table = table
        self.kubernetes = Kubernetes(programs)
        self.svcnet = Svcnet(programs)
        self.sides: tuple[Side, Side] = (self.kubernetes, self.svcnet)
        self.started: set[str] = set()
        programs.until("kube-apiserver", "kube-apiserver is ready", self.kubernetes.is_ready)
        programs.until("svcnet-apiserver", "svcnet's API server is ready", self.svcnet.is_ready)
        for name in ("default", "kube-node-lease"):
            self.create_namespace(name)

    def ask(self, method: str, path: str, body: Any = None, content_type: str = JSON) -> tuple[Answer, Answer]:
        """The answers of kube-apiserver and of svcnet."""
        return (
            self.kubernetes.client.ask(method, path, body, content_type),
            self.svcnet.client.ask(method, path, body, content_type),
        )

    def create_namespace(self, name: str) -> None:
        for side in self.sides:
            create_namespace(side.client, name)

    def need(self, *roles: str) -> None:
        """Starts `controllers`, `proxy` or `dns` on both sides unless they run."""
        for role in roles:
            if role not in self.started:
                self.started.add(role)
                for side in self.sides:
                    getattr(side, f"start_{role}")()
                if role == "controllers":
                    self.wait_for_controllers()

    def wait_for_controllers(self) -> None:
        """Waits until both have written an EndpointSlice."""
        name = "controllers-have-started"
        services = "/api/v1/namespaces/default/services"
        spec = {"selector": {"app": name}, "ports": [{"port": 80}]}
        self.ask("POST", services, {"apiVersion": "v1", "kind": "Service", "metadata": {"name": name}, "spec": spec})
        slices = f"/apis/discovery.k8s.io/v1/namespaces/default/endpointslices?labelSelector=kubernetes.io/service-name={name}"
        for side, program in zip(self.sides, ("kube-controller-manager", "svcnet-controller"), strict=True):
            self.programs.until(program, f"{program} writes slices", partial(has_items, side.client, slices))
        self.ask("DELETE", f"{services}/{name}")


def create_namespace(client: Client, name: str) -> None:
    """Also creates the account that pods need, because Kubernetes' controller for it does not run."""
    client.ask("POST", "/api/v1/namespaces", {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}})
    account = {"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": "default"}}
    client.ask("POST", f"/api/v1/namespaces/{name}/serviceaccounts", account)


def has_items(client: Client, path: str) -> bool:
    return bool(client.ask("GET", path).body["items"])
