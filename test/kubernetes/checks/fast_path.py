"""With `--fast-path`, both nodes cache a transfer between containers, its data arrives intact, and policies hold."""

import re

import policies
import workloads
from cluster import Cluster
from machine import Machine
from wait import until

SERVE = "mkdir /tmp/www && head -c 8000000 /dev/urandom > /tmp/www/data && exec httpd -f -p 8080 -h /tmp/www"
# More than the self-test sends.
CACHED_BYTES_MIN = 4_000_000


def cached_bytes(machine: Machine) -> int:
    metrics = machine.run("curl", "--silent", "--fail", "http://127.0.0.1:10261/metrics")
    found = re.search(r"^svcnet_fast_path_bytes_total (\d+)$", metrics, re.MULTILINE)
    return int(found[1]) if found else 0


def check(cluster: Cluster) -> None:
    workloads.start(cluster)
    settings = ("SVCNET_FAST_PATH=true", "SVCNET_FAST_PATH_THRESHOLD=1")
    cluster.kubectl("--namespace=svcnet-system", "set", "env", "daemonset/svcnet", *settings)
    cluster.kubectl("--namespace=svcnet-system", "rollout", "status", "daemonset/svcnet", "--timeout=120s")

    server = workloads.client("n2", "files", {"app": "files"})
    server["spec"]["containers"][0]["command"] = ["sh", "-c", SERVE]
    cluster.apply(server, workloads.service("files", "files"))
    probe = "timeout 3 wget --spider http://files/data && echo found"
    until("the Service responds", lambda: cluster.kubectl("exec", "client-n1", "--", "sh", "-c", probe), 90)
    expected = cluster.kubectl("exec", "files", "--", "sh", "-c", "md5sum < /tmp/www/data")

    for address in cluster.get("service", "files")["spec"]["clusterIPs"]:
        transfer_until_cached(cluster, f"http://{workloads.in_url(address)}/data", expected)
    cluster.kubectl("delete", "pod,service", "files", "--wait=false")
    policies.check(cluster)


def transfer_until_cached(cluster: Cluster, url: str, expected: str) -> None:
    machines = cluster.machines[:2]
    before = [cached_bytes(machine) for machine in machines]

    def is_cached() -> bool:
        digest = cluster.kubectl("exec", "client-n1", "--", "sh", "-c", 'timeout 60 wget -qO- "$0" | md5sum', url)
        if digest != expected:
            raise AssertionError(f"{url} has the digest {digest.strip()} instead of {expected.strip()}")
        return all(
            cached_bytes(machine) - start >= CACHED_BYTES_MIN for machine, start in zip(machines, before, strict=True)
        )

    until(f"both nodes cache transfers from {url}", is_cached, 120)
