"""containerd and a kubelet on a machine."""

import json
from pathlib import Path

from images import SANDBOX_IMAGE
from machine import Machine
from wait import until

CONTAINERD = f"""version = 2
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "{SANDBOX_IMAGE}"
# Without systemd, nothing else works everywhere.
disable_apparmor = true
restrict_oom_score_adj = true
[plugins."io.containerd.grpc.v1.cri".registry]
config_path = "/etc/containerd/certs.d"
[plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc]
runtime_type = "io.containerd.runc.v2"
"""
SOCKET = "/run/containerd/containerd.sock"


def start_runtime(machine: Machine, images: list[Path]) -> None:
    machine.write("/etc/containerd/config.toml", CONTAINERD)
    machine.spawn("containerd")
    until(f"containerd answers on {machine.name}", lambda: machine.run("ctr", "version"), 30)
    for image in images:
        machine.run("ctr", "--namespace=k8s.io", "images", "import", str(image))


def start(machine: Machine, programs: Path, credentials: str, cgroup: str, images: list[Path]) -> None:
    """`cgroup` is the control group of the machine's pods."""
    start_runtime(machine, images)
    machine.write("/etc/kubernetes/kubelet.conf", credentials)
    machine.write("/var/lib/kubelet/config.yaml", json.dumps(settings(machine, cgroup)))
    machine.spawn(
        str(programs / "kubelet"),
        "--config=/var/lib/kubelet/config.yaml",
        "--kubeconfig=/etc/kubernetes/kubelet.conf",
        f"--hostname-override={machine.name}",
        f"--node-ip={','.join(machine.addresses)}",
    )


def settings(machine: Machine, cgroup: str) -> dict[str, object]:
    """Those of kubeadm, and those of the machine."""
    return {
        "apiVersion": "kubelet.config.k8s.io/v1beta1",
        "kind": "KubeletConfiguration",
        "authentication": {
            "anonymous": {"enabled": False},
            "webhook": {"enabled": True},
            "x509": {"clientCAFile": "/etc/kubernetes/pki/ca.crt"},
        },
        "authorization": {"mode": "Webhook"},
        "cgroupDriver": "cgroupfs",
        "clusterDNS": machine_dns(machine),
        "clusterDomain": "cluster.local",
        "containerRuntimeEndpoint": f"unix://{SOCKET}",
        "resolvConf": "/etc/resolv.conf",
        **machine_settings(cgroup),
    }


def machine_settings(cgroup: str) -> dict[str, object]:
    """What a machine needs that shares its disk, its swap and its control groups with the host."""
    return {
        "cgroupRoot": cgroup,
        "evictionHard": {"memory.available": "50Mi"},
        "failCgroupV1": False,
        "failSwapOn": False,
        "imageGCHighThresholdPercent": 100,
        # For large rollouts: nearly all addresses of the node.
        "maxPods": 250,
    }


def machine_dns(machine: Machine) -> list[str]:
    """kubeadm takes the tenth address of the first range of Services."""
    return [{4: "10.96.0.10", 6: "fd00:96::a"}[machine.versions[0]]]
