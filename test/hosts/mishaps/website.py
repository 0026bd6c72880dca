"""A stateless application on the pod network, and the checks that clients reach it and that new pods start."""

import http.client
import itertools
from functools import partial

import lan

from mishaps.api import Api, Object, exchange, wait_until
from mishaps.node import Node

OBJECTS = "/api/v1/namespaces/default"
METALLB = "/apis/metallb.io/v1beta1/namespaces/metallb-system"
POOL = "192.168.1.240-192.168.1.249"
ADDRESS = "192.168.1.245"
NODE_PORT = 30080
PAGE = "welcome"
SERVER = f"mkdir -p /www; printf {PAGE} >/www/index.html; trap 'exit 0' TERM; httpd -f -p 80 -h /www & wait $!"
# It needs the cluster's DNS, a ClusterIP, the Service `kubernetes`, and the host's current resolver.
VISITOR = f"""
until timeout 3 nslookup -type=a website.default.svc.cluster.local. | grep -F $WEBSITE_SERVICE_HOST &&
  timeout 3 wget -qO- $WEBSITE_SERVICE_HOST | grep {PAGE} &&
  timeout 3 nc $KUBERNETES_SERVICE_HOST 443 -e true &&
  timeout 3 nslookup -type=a $HOSTNAME.{lan.WILDCARD_DOMAIN}. | grep -F {lan.INTERNET}
do sleep 1; done
"""


def pod_spec(script: str, pull_policy: str) -> Object:
    container = {"name": "main", "image": "busybox", "imagePullPolicy": pull_policy, "command": ["sh", "-c", script]}
    return {"containers": [container], "terminationGracePeriodSeconds": 1, "automountServiceAccountToken": False}


class Website:
    def __init__(self, api: Api, nodes: list[Node]) -> None:
        self.api = api
        self.nodes = nodes
        self._numbers = itertools.count()

    def deploy(self) -> None:
        def create(path: str, spec: Object) -> None:
            self.api.create(path, {"metadata": {"name": "website"}, "spec": spec})

        labels = {"app": "website"}
        template = {"metadata": {"labels": labels}, "spec": pod_spec(SERVER, "IfNotPresent")}
        deployment = {"replicas": len(self.nodes), "selector": {"matchLabels": labels}, "template": template}
        ports = [{"port": 80, "nodePort": NODE_PORT}]
        service = {"type": "LoadBalancer", "loadBalancerIP": ADDRESS, "selector": labels, "ports": ports}
        route = {"path": "/", "pathType": "Prefix", "backend": {"service": {"name": "website", "port": {"number": 80}}}}

        create(f"{METALLB}/ipaddresspools", {"addresses": [POOL]})
        create(f"{METALLB}/l2advertisements", {})
        create("/apis/apps/v1/namespaces/default/deployments", deployment)
        create(f"{OBJECTS}/services", service)
        create("/apis/networking.k8s.io/v1/namespaces/default/ingresses", {"rules": [{"http": {"paths": [route]}}]})

    def check(self) -> None:
        self.api.delete(f"{OBJECTS}/pods?labelSelector=app%3Dvisitor")
        for node, visitor in [(node, self.send_visitor(node)) for node in self.nodes]:
            self.wait_for_success(node, visitor)

        frontends = [(node.host.address, port) for node in self.nodes for port in (80, NODE_PORT)]
        if self.has_node_beside_pool():
            frontends.append((ADDRESS, 80))
        for address, port in frontends:
            wait_until(f"the website answers at {address}:{port}", partial(is_served, address, port))

    def has_node_beside_pool(self) -> bool:
        return any(node.host.port.router == lan.ROUTER for node in self.nodes)

    def send_visitor(self, node: Node) -> str:
        """Creates a pod that needs the scheduler and the registry, and returns its URL path."""
        name = f"visitor-{next(self._numbers)}-{node.name}"
        placement = {"restartPolicy": "OnFailure", "nodeSelector": {"kubernetes.io/hostname": node.node}}
        metadata = {"name": name, "labels": {"app": "visitor"}}
        self.api.create(f"{OBJECTS}/pods", {"metadata": metadata, "spec": pod_spec(VISITOR, "Always") | placement})
        return f"{OBJECTS}/pods/{name}"

    def wait_for_success(self, node: Node, visitor: str) -> None:
        def has_succeeded() -> bool:
            nonlocal visitor
            status = self.api.get(visitor).get("status", {})
            # A kubelet notices disk pressure before its Node has the taint. A Job would replace the pod too.
            if status.get("reason") == "Evicted":
                visitor = self.send_visitor(node)
            if status.get("phase") != "Succeeded":
                raise RuntimeError(f"its status is {status}")
            return True

        wait_until(f"{visitor} succeeds", has_succeeded)


def is_served(address: str, port: int) -> bool:
    return exchange(http.client.HTTPConnection(address, port, timeout=3), "GET", "/") == (200, PAGE)
