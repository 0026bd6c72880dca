"""`svcnet status` reports the cause of each fault of a host, and no other."""

import json

import actions
import lan
from host import WAIT_SECONDS, Host
from wait import until
from world import World

CONFIG = "/etc/svcnet/config.yaml"
AS_NOBODY = "setpriv --reuid=65534 --regid=65534 --clear-groups"
SNAPSHOTS = "/srv/snapshots"
# This depends on the machine that runs the test.
IGNORED = ("EtcdDiskSlow",)


def tell(world: World) -> None:
    box = world.fresh_host("box", is_online=True)
    world.download(box)

    with world.step("report nothing on a healthy host"):
        box.run(f"mkdir {SNAPSHOTS} && mount -t tmpfs -o size=200m,nr_inodes=100 none {SNAPSHOTS}")
        actions.install(box, f"{actions.INSTALL} --snapshot-schedule '0 0 29 2 *' --snapshot-dir {SNAPSHOTS}")
        actions.run_web(box)
        expect(box)
        expect(box, "ApiAccessDenied", "HostUnchecked", text="--write-kubeconfig-group", prefix=AS_NOBODY)

    steps = {"pods": pods, "settings": settings, "disks": disks, "the resolver": resolver, "services": services}
    for name, step in steps.items():
        with world.step(f"report faults of {name}"):
            step(box)
            expect(box)

    with world.step("report one cause after `svcnet stop`, and no false one after `svcnet start`"):
        stop_and_start(box, world.fresh_host("two", is_online=True))

    with world.step("report a hung or stopped etcd, and do not advise a reset"):
        actions.install(box, f"{actions.INSTALL} --cluster-init")
        box.run("systemctl kill --signal=STOP svcnet-etcd")
        expect(box, "EtcdDown", text="svcnet-etcd is running, but does not respond")
        assert "etcd reset" not in box.attempt("svcnet status").stdout

        box.run("systemctl kill --signal=CONT svcnet-etcd && systemctl stop svcnet-etcd")
        expect(box, "EtcdDown", text="svcnet-etcd is stopped")
        assert "etcd reset" not in box.attempt("svcnet status").stdout


def expect(host: Host, *causes: str, effects: tuple[str, ...] = (), text: str = "", prefix: str = "") -> None:
    """Waits until the findings without a cause are exactly `causes`, and the others include `effects`."""

    def holds() -> bool:
        output = host.run(f"{prefix} svcnet status --output json || true")
        findings = [finding for finding in json.loads(output)["findings"] if finding["id"] not in IGNORED]
        roots = {finding["id"] for finding in findings if "causedBy" not in finding}
        others = {finding["id"] for finding in findings if "causedBy" in finding}
        if roots != set(causes) or not others.issuperset(effects):
            raise RuntimeError(f"it reports: {findings}")
        return True

    until(f"{host.name}: the causes are {causes}", holds, WAIT_SECONDS, interval=2)
    host.until(f"{prefix} svcnet status || true", text)


def pods(box: Host) -> None:
    # The kubelet forbids the first parameter, and the kernel refuses the value of the second.
    for sysctl, cause in (("kernel.msgmax", "PodsRejected"), ("net.ipv4.ip_local_port_range", "PodSandboxFailed")):
        overrides = json.dumps({"spec": {"securityContext": {"sysctls": [{"name": sysctl, "value": "0"}]}}})
        box.run(f"kubectl run odd --image=nginx --overrides='{overrides}' && kubectl expose pod odd --port=80")
        expect(box, cause, effects=("ServiceNoEndpoints",), text=sysctl.rpartition(".")[2])
        box.until("curl -fsS 127.0.0.1:10249/metrics/findings | grep ^svcnet_finding_causes", cause)
        box.run("kubectl delete pod,service odd")


def stop_and_start(box: Host, two: Host) -> None:
    two.run(actions.line_to_paste(box))
    two.run("svcnet stop")
    expect(two, "AgentDown", effects=("KubeletDown", "ContainerdDown"))

    box.until("svcnet status || true", "two does not respond to pings")
    report = two.run("svcnet start && { svcnet status || true; }")
    assert "NodePathBroken" not in report, report

    two.shut_down()
    box.run("kubectl delete node two")
    expect(box)


def settings(box: Host) -> None:
    for name, content, cause in (
        ("kubelet.yaml", "maxPods: many", "KubeletSettingsInvalid"),
        ("registries.yaml", "mirrors: [", "RegistriesInvalid"),
    ):
        box.write(f"/etc/svcnet/{name}", content)
        expect(box, cause, text=name)
        box.path(f"/etc/svcnet/{name}").unlink()

    valid = box.path(CONFIG).read_text()
    box.write(CONFIG, f"{valid}node-ip: 192.168.1.99\n")
    expect(box, "NodeAddressLost", text="192.168.1.99")
    box.write(CONFIG, f"{valid}cluster-cidr: wide\n")
    expect(box, "ConfigInvalid", text="cluster-cidr")

    box.write(CONFIG, f"{valid}token: hunter2\ndisable: [dns\n")
    box.run("systemctl restart svcnet-server")
    expect(box, "ConfigInvalid", effects=("AgentDown", "ApiUnreachable"), text="svcnet-server is crashing (last error")
    assert "hunter2" not in box.attempt("svcnet status").stdout
    box.write(CONFIG, valid)


def disks(box: Host) -> None:
    box.run("set -- $(df -B1 --output=size,avail / | tail -n 1); fallocate -l $(($2 - $1 * 8 / 100)) /srv/films")
    expect(box, "DiskNearlyFull", text="the kubelet evicts pods below")
    box.run("svcnet status && rm /srv/films")

    box.fails(f"cd {SNAPSHOTS} && touch $(seq 100)", "No space left")
    expect(box, "DiskFull", text="inodes")
    box.run(f"rm {SNAPSHOTS}/* && mount -o remount,ro {SNAPSHOTS}")
    expect(box, "DiskReadOnly", text="(snapshots)")
    box.run(f"mount -o remount,rw {SNAPSHOTS}")

    # Opening a FIFO blocks like an access to a dead network mount.
    marker = "/var/lib/svcnet/.svcnet-id"
    box.run(f"mkfifo /run/hang && mount --bind /run/hang {marker}")
    box.fails("svcnet status", r"\ACauses:\n  \[DiskUnavailable\] .* does not respond")
    box.run(f"umount --lazy {marker} && true <>/run/hang")


def resolver(box: Host) -> None:
    box.write("/etc/resolv.conf", "nameserver 127.0.0.9\n")
    expect(box, "UpstreamDnsDown")
    box.until("svcnet status")
    box.run("kubectl create deployment late --image=registry.example.org/late && kubectl expose deploy late --port=80")
    expect(box, "UpstreamDnsDown", effects=("ImagePullFailed", "ServiceNoEndpoints"))

    box.write("/etc/resolv.conf", f"nameserver {lan.ROUTER}\n")
    expect(box, "ImagePullFailed", effects=("ServiceNoEndpoints",), text="from registry.example.org")
    box.run("kubectl delete deployment,service late")


def services(box: Host) -> None:
    for unit, cause in (("server", "AgentDown"), ("kubelet", "KubeletDown"), ("containerd", "ContainerdDown")):
        pid = box.run(f"systemctl show --value --property=MainPID svcnet-{unit}")
        box.run(f"kill -STOP {pid}")
        expect(box, cause, text=f"svcnet-{unit} is running, but does not respond")
        # The agent may have restarted it.
        box.attempt(f"kill -CONT {pid}")
        expect(box)

    box.run("systemctl stop svcnet-containerd && systemctl restart svcnet-kubelet")
    expect(box, "ContainerdDown", effects=("KubeletDown", "NodeNotReady", "ServiceNoEndpoints"))
    box.until("curl -fsS 127.0.0.1:10249/metrics/findings | grep -c ^svcnet_finding_causes.*error | grep -x 1")

    box.run("svcnet lab up --nodes 1")
    expect(box, prefix="svcnet lab exec n1")
    box.run("svcnet lab down && systemctl start svcnet-containerd")
    expect(box)

    box.run("systemctl disable --now svcnet-kubelet")
    assert "KubeletDown" not in box.attempt("svcnet status").stdout
    box.run("systemctl enable --now svcnet-kubelet")
    expect(box)

    box.run("systemctl stop svcnet-server")
    expect(box, "AgentDown", effects=("ApiUnreachable",), text="svcnet-server is stopped")
    expect(box, "AgentDown", "ApiAccessDenied", "HostUnchecked", prefix=AS_NOBODY)
    box.run("svcnet start")
