"""Requests to Services, to an Ingress and to the DNS go on while all agents are replaced."""

from functools import partial

import pools
import workloads
from cluster import NODES, Cluster
from http_client import Requests, fetch
from wait import until
from workloads import reached

NEXT = "docker.io/library/svcnet:next"
# Writes a line for each failed request, and at the end the number of all.
LOOP = """
count=0
while [ ! -e /tmp/stop ]; do
  timeout 10 wget -qO /dev/null "$0" || echo failed
  count=$((count + 1))
done
echo $count requests
"""


def start_ingress(cluster: Cluster) -> list[str]:
    """Creates an Ingress for all hosts, and returns its addresses once they answer."""
    cluster.svcnet.add_ingress()
    cluster.kubectl("create", "ingress", "any", "--class=nginx", "--default-backend=web:80")

    def shown() -> list[str]:
        status = cluster.get("ingress", "any")["status"]
        return [entry["ip"] for entry in status.get("loadBalancer", {}).get("ingress", [])]

    until("the Ingress has an address", shown, 60)
    for address in shown():
        reached(f"the Ingress at {address}", partial(fetch, address))
    return shown()


def check(cluster: Cluster) -> None:
    workloads.start(cluster)
    pools.create(cluster)
    ingress = start_ingress(cluster)
    cluster.apply(workloads.service("web-pool", "web", type="LoadBalancer"))
    addresses = pools.assigned(cluster, "web-pool")
    spec = cluster.get("service", "web-pool")["spec"]
    node_port = spec["ports"][0]["nodePort"]
    outside = [Requests(address, 80) for address in [*addresses, *ingress]]
    outside += [Requests(machine.addresses[0], node_port) for machine in cluster.machines]
    inside = {f"client-{node}": "http://web-pool" for node in NODES}
    for pod, url in inside.items():
        cluster.kubectl("exec", pod, "--", "sh", "-c", f"rm -f /tmp/stop; ({LOOP}) > /tmp/log 2>&1 &", url)
    for requests in outside:
        requests.start()
    image = cluster.get("daemonset", "svcnet", "svcnet-system")["spec"]["template"]["spec"]["containers"][0]["image"]
    for machine in cluster.machines:
        machine.run("ctr", "--namespace=k8s.io", "images", "tag", "--force", image, NEXT)
    cluster.svcnet.upgrade(NEXT)
    failures = [failure for requests in outside for failure in requests.stop()]
    for pod in inside:
        cluster.kubectl("exec", pod, "--", "touch", "/tmp/stop")
        log = cluster.kubectl("exec", pod, "--", "sh", "-c", "until grep requests /tmp/log; do sleep 0.1; done")
        count = int(log.split()[0])
        failed = cluster.kubectl("exec", pod, "--", "sh", "-c", "grep -c failed /tmp/log || true").strip()
        if failed != "0" or not count:
            failures.append(f"{pod}: {failed} of {count} requests failed")
    cluster.kubectl("delete", "service", "web-pool")
    cluster.kubectl("delete", "ingress", "any")
    if failures:
        raise AssertionError("\n".join(failures[:20]))
