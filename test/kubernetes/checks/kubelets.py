"""What needs a stock kubelet: kubectl's WebSockets without the fallback to SPDY, and the serving certificate."""

import fcntl
import os
import pty
import signal
import struct
import subprocess
import termios

from cluster import Cluster
from wait import until

ACCOUNT = "/var/run/secrets/kubernetes.io/serviceaccount"
# Runs kubectl, and fails if it has repeated a WebSocket request with SPDY.
PRELUDE = """
set -o pipefail
k() {
  local status=0
  kubectl -v=6 "$@" 2>log || status=$?
  if grep -i fallback log >&2; then return 99; fi
  return $status
}
"""
FORWARD = """
kubectl -v=6 port-forward target 8080:80 >/dev/null 2>log &
trap "kill $!" EXIT
curl --silent --fail --retry 20 --retry-delay 1 --retry-all-errors --max-time 60 http://127.0.0.1:8080/large | cmp - large
! grep -i fallback log >&2 && echo forwarded
"""
# Each line of shell, and its output.
LINES = (
    ("echo hello | k exec -i target -- sh -c 'cat; echo again'", "hello\nagain"),
    ("k exec target -- sh -c 'echo oops >&2; exit 3' || echo $? $(grep -x oops log)", "3 oops"),
    ("k exec target -- /missing || grep -q 'no such file' log && echo explained", "explained"),
    ("head -c 20M /dev/urandom >large; k exec -i target -- cat <large | cmp - large && echo same", "same"),
    ("k cp large target:/usr/share/nginx/html/large", ""),
    ("k cp target:/usr/share/nginx/html/large back >/dev/null; cmp large back", ""),
    (FORWARD, "forwarded"),
    (
        "k run -i --rm --quiet reader --image=busybox --restart=Never -- sh -c 'read a; echo got $a' <<<one",
        "got one",
    ),
)


def check(cluster: Cluster) -> None:
    # The pod uses the host's curl, with its libraries.
    folders = {"programs": "/usr/bin", "lib": "/lib", "lib64": "/lib64"}
    mounts = [{"name": name, "mountPath": f"/{name}", "readOnly": True} for name in folders]
    volumes = [{"name": name, "hostPath": {"path": path}} for name, path in folders.items()]
    container = {"name": "target", "image": "nginx", "volumeMounts": mounts}
    spec = {"containers": [container], "volumes": volumes, "terminationGracePeriodSeconds": 1}
    cluster.apply({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "target"}, "spec": spec})
    cluster.kubectl("wait", "--for=condition=Ready", "pod/target", "--timeout=60s")

    for line, expected in LINES:
        output = cluster.svcnet.run(PRELUDE + line).strip()
        if output != expected:
            raise AssertionError(f"`{line}` prints {output!r} instead of {expected!r}")
    resize(cluster)

    cluster.kubectl("create", "clusterrole", "scraper", "--verb=get", "--resource=nodes/metrics")
    binding = ("clusterrolebinding", "scraper", "--clusterrole=scraper", "--serviceaccount=default:default")
    cluster.kubectl("create", *binding)
    for machine in cluster.machines:
        for address in machine.addresses:
            scrape(cluster, machine.name, f"[{address}]" if ":" in address else address)
    cluster.kubectl("delete", "clusterrolebinding/scraper", "clusterrole/scraper", "pod/target")


def resize(cluster: Cluster) -> None:
    """The program's terminal follows the size of kubectl's."""
    script = (
        "for size in '24 80' '50 132'; do until [ \"$(stty size)\" = \"$size\" ]; do sleep 0.1; done; echo ok; done"
    )
    ours, theirs = pty.openpty()
    fcntl.ioctl(ours, termios.TIOCSWINSZ, struct.pack("4H", 24, 80, 0, 0))
    words = ["kubectl", "exec", "-it", "target", "--", "timeout", "60", "sh", "-c", script]
    with subprocess.Popen(words, stdin=theirs, stdout=theirs, stderr=theirs, env=cluster.svcnet.environment) as kubectl:
        os.close(theirs)
        shown = b""
        while b"ok" not in shown:
            shown += os.read(ours, 4096)

        fcntl.ioctl(ours, termios.TIOCSWINSZ, struct.pack("4H", 50, 132, 0, 0))
        kubectl.send_signal(signal.SIGWINCH)
        if kubectl.wait():
            raise AssertionError("the terminal in the container did not get the new size")
    os.close(ours)


def scrape(cluster: Cluster, node: str, host: str) -> None:
    """A pod verifies the kubelet with the CA of its ServiceAccount, by address as metrics-server does, and by name."""
    curl = f'/programs/curl -sS --fail -m 10 --cacert {ACCOUNT}/ca.crt --oauth2-bearer "$(cat {ACCOUNT}/token)"'
    script = f"{curl} https://{host}:10250/metrics/resource && "
    script += f"{curl} --resolve '{node}:10250:{host}' https://{node}:10250/metrics/resource"

    def is_scraped() -> bool:
        return "node_cpu_usage_seconds_total" in cluster.kubectl("exec", "target", "--", "sh", "-c", script)

    until(f"a pod verifies the kubelet of {node} at {host}", is_scraped)
