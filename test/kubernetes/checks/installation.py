"""One command makes a host that runs containers. Changed settings leave its pods alone, and its removal leaves nothing behind."""

from commands import told
from machine import Machine
from own_api import SETTINGS, OwnApi, in_url
from programs import REPOSITORY
from wait import until

NAME = "box"
# A StatefulSet whose pod writes to its claim, on that host alone.
MANIFEST = f"""
apiVersion: apps/v1
kind: StatefulSet
metadata: {{name: notes}}
spec:
  serviceName: notes
  selector: {{matchLabels: {{app: notes}}}}
  template:
    metadata: {{labels: {{app: notes}}}}
    spec:
      nodeName: {NAME}
      terminationGracePeriodSeconds: 1
      containers:
      - name: notes
        image: busybox
        command: [sh, -c, "date >>/notes/started; exec sleep 3600"]
        volumeMounts: [{{name: notes, mountPath: /notes}}]
  volumeClaimTemplates:
  - metadata: {{name: notes}}
    spec: {{accessModes: [ReadWriteOnce], resources: {{requests: {{storage: 1Mi}}}}}}
"""
CONTAINER = "{.status.containerStatuses[0].containerID}"
# What a kubelet and its pods leave in the kernel, and svcnet's own files.
TRACES = """
grep ' /var/lib/kubelet' /proc/self/mountinfo
find /sys/fs/cgroup -maxdepth 5 -path "*/$1/kubepods*"
ctr --namespace k8s.io containers ls --quiet
ip -oneline link | grep svcnet
ls -d /var/lib/svcnet* /etc/svcnet /etc/systemd/system/svcnet* /var/lib/kubelet 2>/dev/null
true
"""


def check(cluster: OwnApi) -> None:
    machine = Machine(NAME, 20, cluster.versions)
    machine.start()
    cluster.start_runtime(machine)
    host = Host(machine, cluster)
    server = f"https://{in_url(cluster.machines[0].addresses[0])}:6443"
    token = cluster.machines[0].run("cat", "/var/lib/svcnet/token").strip()
    address = ",".join(machine.addresses)
    said = host.install(f"SVCNET_TOKEN={token} ./install.sh agent --with-kubelet --server {server} --node-ip {address}")
    told("install.sh agent --with-kubelet", said, "this host runs containers")
    cluster.kubectl("apply", "-f", "-", input=MANIFEST)
    cluster.kubectl("rollout", "status", "statefulset/notes", "--timeout=90s")
    before = cluster.kubectl("get", "pod", "notes-0", f"--output=jsonpath={CONTAINER}")
    host.install("./install.sh agent --log-level debug")
    cluster.kubectl("wait", "--for=condition=Ready", f"node/{NAME}", "--timeout=60s")
    after = cluster.kubectl("get", "pod", "notes-0", f"--output=jsonpath={CONTAINER}")
    if before != after:
        raise AssertionError("a changed setting restarted the pod")

    # The pod returns with its data.
    host.install("./install.sh stop")
    left = [line for line in host.traces() if not line.startswith(("/var/lib/", "/etc/"))]
    if left:
        raise AssertionError("`install.sh stop` leaves:\n" + "\n".join(left))
    host.install("./install.sh agent")
    command = ("exec", "notes-0", "--", "cat", "/notes/started")
    until("the pod has started twice", lambda: len(cluster.kubectl(*command).splitlines()) == 2, 90)

    # The test has written this file, so svcnet would keep it.
    host.shell(f"rm {SETTINGS}")
    told("install.sh uninstall", host.install("./install.sh uninstall"), "no traces of it remain")
    if left := host.traces():
        raise AssertionError("`install.sh uninstall` leaves:\n" + "\n".join(left))
    cluster.kubectl("delete", "statefulset/notes", "pvc/notes-notes-0", f"node/{NAME}")


class Host:
    """A machine with install.sh and a stand-in for systemd."""

    def __init__(self, machine: Machine, cluster: OwnApi) -> None:
        self.machine = machine
        self.cgroup = f"{cluster.group}/{machine.name}"
        self.shell(
            "mount -t tmpfs tmpfs /usr/local/share",
            "mkdir -p /run/systemd/system /run/bin /run/pids /run/built",
            f"ln -s {REPOSITORY}/test/e2e/systemctl {cluster.programs}/kubelet /run/bin/",
            "printf '#!/bin/sh\\ntail -n 20 /run/svcnet-*.log\\n' >/run/bin/journalctl && chmod +x /run/bin/journalctl",
            f"ln -s {REPOSITORY}/install.sh /run/built/",
            # Two thirds of a debug build are for debuggers.
            f"strip -o /run/built/svcnet {cluster.svcnet.svcnet}",
        )

    def shell(self, *lines: str) -> str:
        return self.machine.run("sh", "-ec", "\n".join(lines))

    def install(self, command: str) -> str:
        variables = "PATH=/run/bin:$PATH SVCNET_BIN_DIR=/run/bin SVCNET_BIN=/run/built/svcnet SVCNET_READY_TIMEOUT=120s"
        return self.shell(f"export {variables}", "cd /run/built", command)

    def traces(self) -> list[str]:
        return self.machine.run("sh", "-c", TRACES, "traces", self.cgroup).splitlines()
