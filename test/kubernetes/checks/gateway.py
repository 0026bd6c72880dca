"""Gateways and their routes are served, next to Ingresses."""

from functools import partial

import ingress
import pools
import workloads
from cluster import Cluster
from http_client import fetch
from wait import until
from workloads import reached

GROUP = "gateway.networking.k8s.io"
HOST = "gateway.test"


def check(cluster: Cluster) -> None:
    workloads.start(cluster)
    pools.create(cluster)
    cluster.svcnet.add_ingress()
    until("there is a GatewayClass", lambda: cluster.get("gatewayclass", "svcnet"), 90)
    cluster.apply(
        {
            "apiVersion": f"{GROUP}/v1",
            "kind": "Gateway",
            "metadata": {"name": "web"},
            "spec": {
                "gatewayClassName": "svcnet",
                "listeners": [{"name": "http", "port": 80, "protocol": "HTTP"}],
            },
        },
        {
            "apiVersion": f"{GROUP}/v1",
            "kind": "HTTPRoute",
            "metadata": {"name": "web"},
            "spec": {
                "parentRefs": [{"name": "web"}],
                "hostnames": [HOST],
                "rules": [{"backendRefs": [{"name": "web", "port": 80}]}],
            },
        },
    )
    cluster.kubectl("wait", "--for=condition=Programmed", "gateway/web", "--timeout=60s")
    for entry in cluster.get("gateway", "web")["status"]["addresses"]:
        address = entry["value"]
        reached(f"http://{HOST} at {address}", partial(fetch, address, host=HOST))
    features = {feature["name"] for feature in cluster.get("gatewayclass", "svcnet")["status"]["supportedFeatures"]}
    if "HTTPRoute" not in features or "HTTPRouteRetry" in features:
        raise AssertionError(f"the standard definitions have HTTPRoutes without `retry`, but the class has {features}")
    cluster.kubectl("delete", "httproute,gateway", "web")
    ingress.check_images(cluster)
