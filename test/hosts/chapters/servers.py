"""A single server without a kubelet becomes three, loses two of them, and gets them back. Its objects survive."""

import json

import actions
import downloads
import recording
import versions
from host import WAIT_SECONDS, Host
from wait import until
from world import DOWNLOADS, World

INSTALL = f"cd {DOWNLOADS} && ./install.sh server"
CONVERT = f"{INSTALL} --cluster-init"
# Keeps the steps that wait for a failure short.
IMPATIENT = "export SVCNET_READY_TIMEOUT=30s"
KUBECTL = f"{DOWNLOADS}/kubectl --kubeconfig /etc/svcnet/kubeconfig.yaml --cache-dir {DOWNLOADS}/cache"
OBJECTS = (
    f"{KUBECTL} --request-timeout 10s get configmaps,secrets,services --namespace kept --output "
    "'jsonpath={range .items[*]}{.metadata.name} {.metadata.uid} {.data} {.spec.clusterIP}; {end}'"
)
ETCD_PID = "systemctl show --value --property MainPID svcnet-etcd"
HAS_NO_ETCD = f"test ! -e {actions.RUNTIME}/etcd && test ! -e /etc/systemd/system/svcnet-etcd.service"
BLOCK_PEERS = """nft --file - <<'END'
table inet blocked {
    chain input {
        type filter hook input priority 0
        tcp dport 2380 drop
    }
}
END"""


def tell(world: World) -> None:
    servers = Servers(world)
    for name, step in (
        ("install a single server", servers.install),
        ("refuse a port of another etcd", servers.refuse_used_port),
        ("roll back a conversion that fails", servers.fail_to_convert),
        ("convert", servers.convert),
        ("leave no member after a failed join", servers.fail_to_join),
        ("join two servers without internet", servers.join),
        ("restart and upgrade svcnet, but not etcd", servers.restart),
        ("replace etcd", servers.replace_etcd),
        ("reboot", servers.reboot),
        ("refuse to lose the quorum", servers.refuse_to_leave),
        ("uninstall a server, and join it again", servers.uninstall),
        ("lose two servers, and reset", servers.reset),
        ("exclude the old members, and let them rejoin", servers.rejoin),
    ):
        with world.step(name):
            step()


class Servers:
    def __init__(self, world: World) -> None:
        self.world = world
        self.box = world.fresh_host("box", is_online=True)
        self.two = world.fresh_host("two")
        self.three = world.fresh_host("three")
        self.hosts = (self.box, self.two, self.three)
        self.bare = recording.of(self.three)
        self.objects = ""
        for host in self.hosts:
            host.copy(downloads.node_programs()["kubectl"], f"{DOWNLOADS}/kubectl")

    def install(self) -> None:
        self.world.download(self.box)
        self.box.run(f"{INSTALL} --service-node-port-range 30000-31000")
        self.box.run(HAS_NO_ETCD)
        self.box.fails("svcnet token create --role server", "--cluster-init")

        self.box.run(f"{KUBECTL} create namespace kept")
        self.box.run(f"{KUBECTL} --namespace kept create secret generic password --from-literal key=value")
        self.box.run(f"{KUBECTL} --namespace kept create service clusterip web --tcp 80")
        self.box.until(f"{KUBECTL} --namespace kept get configmap kube-root-ca.crt")
        self.write(self.box, "single")

    def refuse_used_port(self) -> None:
        self.box.copy(downloads.etcd_program(), f"{DOWNLOADS}/packaged/etcd")
        self.box.run(f"systemd-run --unit packaged {DOWNLOADS}/packaged/etcd --data-dir {DOWNLOADS}/packaged/data")
        self.box.until("curl -fsS http://127.0.0.1:2379/version")

        self.box.fails(CONVERT, "TCP port 2379", "disable --now etcd", "nothing was changed")
        self.box.run(f"systemctl stop packaged && {HAS_NO_ETCD}")

    def fail_to_convert(self) -> None:
        broken = versions.broken_etcd(self.box, "3.6.0")
        self.box.fails(f"{IMPATIENT} && {CONVERT} --etcd-path {broken}", "Rolled back: the previous")
        self.box.run(f"{HAS_NO_ETCD} && ! grep -E 'cluster-init|etcd' /etc/svcnet/config.yaml")
        self.check_objects(self.box)

    def convert(self) -> None:
        assert "svcnet-etcd" in self.box.run(f"{CONVERT} --dry-run")
        self.box.run(HAS_NO_ETCD)

        self.box.run(CONVERT)
        actions.assert_running(self.box, "svcnet-etcd", f"{actions.RUNTIME}/etcd")
        self.check_cluster(self.box)

    def fail_to_join(self) -> None:
        line = actions.line_to_paste(self.box, "server")
        self.two.port.inspect(BLOCK_PEERS)
        self.two.fails(f"{IMPATIENT} && {line}", "has not joined")
        self.check_cluster(self.box)
        self.two.port.inspect("nft delete table inet blocked")

    def join(self) -> None:
        line = actions.line_to_paste(self.box, "server")
        for host in (self.two, self.three):
            host.run(line)
            assert actions.checksums(host) == actions.checksums(self.box)
            host.run("grep -q 30000-31000 /etc/svcnet/config.yaml")

        self.write(self.three, "joined")
        self.check_cluster(*self.hosts)

    def restart(self) -> None:
        pid = self.two.run(ETCD_PID)
        self.two.run("systemctl restart svcnet-server && svcnet wait")
        binary = versions.variant(self.two, self.world.svcnet, "next")
        self.two.run(f"svcnet upgrade --binary {binary}")

        actions.assert_running(self.two, "svcnet-server", binary)
        assert self.two.run(ETCD_PID) == pid, "etcd has restarted"
        self.check_cluster(*self.hosts)

    def replace_etcd(self) -> None:
        pid = self.two.run(ETCD_PID)
        too_new = versions.etcd_bundle(self.two, versions.broken_etcd(self.two, "3.99.0"))
        self.two.fails(f"svcnet upgrade --bundle {too_new}", "one minor version", "nothing was changed")
        assert self.two.run(ETCD_PID) == pid, "etcd has restarted"

        # The next minor version, unless svcnet would refuse it: 3.6 needs 3.5.26.
        installed = self.two.run(f"{actions.RUNTIME}/etcd --version").split()[2]
        _, minor, patch = (int(number) for number in installed.split("."))
        version = installed if minor == 5 and patch < 26 else f"3.{minor + 1}.0"
        broken = versions.etcd_bundle(self.two, versions.broken_etcd(self.two, version))
        self.two.fails(f"{IMPATIENT} && svcnet upgrade --bundle {broken}", "Rolled back")
        self.check_cluster(*self.hosts)

        program = versions.variant(self.two, downloads.etcd_program(), "next")
        self.two.run(f"svcnet upgrade --bundle {versions.etcd_bundle(self.two, program)}")
        actions.assert_running(self.two, "svcnet-etcd", program)
        self.check_cluster(*self.hosts)

    def reboot(self) -> None:
        for host in self.hosts:
            host.shut_down()
        for host in reversed(self.hosts):
            host.power_on()
        self.check_cluster(*self.hosts)

        for host in self.hosts:
            actions.assert_running(host, "svcnet-etcd", f"{actions.RUNTIME}/etcd")

    def refuse_to_leave(self) -> None:
        self.three.cut_power()
        until("three has failed", lambda: members(self.two).get("three") == "unreachable", WAIT_SECONDS, interval=1)

        services = "systemctl show --property MainPID svcnet-server svcnet-etcd"
        running = self.two.run(services)
        self.two.fails("svcnet uninstall", "quorum", "--keep-member")
        assert self.two.run(services) == running

        self.write(self.two, "degraded")
        self.three.power_on()
        self.check_cluster(*self.hosts)

    def uninstall(self) -> None:
        self.three.run("svcnet stop && ! systemctl is-active svcnet-etcd")
        self.three.run("svcnet uninstall")
        recording.assert_unchanged(self.three, self.bare)
        self.check_cluster(self.box, self.two)

        self.box.run(f"{KUBECTL} delete node three")
        self.three.run(actions.line_to_paste(self.box, "server"))
        self.check_cluster(*self.hosts)

    def reset(self) -> None:
        self.write(self.three, "acknowledged")
        self.check_objects(self.two)
        for host in (self.box, self.three):
            host.cut_power()

        self.two.run("systemctl stop svcnet-server")
        self.two.until("svcnet etcd reset")
        self.two.run("systemctl start svcnet-server")
        self.check_cluster(self.two)
        self.write(self.two, "reset")

    def rejoin(self) -> None:
        for host in (self.box, self.three):
            host.power_on()
        for host in (self.box, self.three):
            host.until("journalctl --unit svcnet-server", "svcnet etcd rejoin")
        until("the exclusion explains the crashes", lambda: is_crash_explained(self.three), WAIT_SECONDS, interval=2)
        self.check_cluster(self.two)
        self.box.fails(INSTALL, "excluded", "--role server")

        # The settings of box still have --cluster-init.
        line = actions.line_to_paste(self.two, "server")
        for host in (self.box, self.three):
            host.run(line)
        self.check_cluster(*self.hosts)

    def write(self, host: Host, name: str) -> None:
        """Adds an object that must survive."""
        create = f"{KUBECTL} --namespace kept create configmap {name} --dry-run=client --output yaml"
        host.until(f"{create} | {KUBECTL} apply --filename -")
        self.objects = host.run(OBJECTS)

    def check_objects(self, host: Host) -> None:
        until(f"{host.name} has the objects", lambda: host.run(OBJECTS) == self.objects, WAIT_SECONDS, interval=1)

    def check_cluster(self, *hosts: Host) -> None:
        """Exactly these hosts are members, and each serves all objects."""
        expected = {host.name: "healthy" for host in hosts}
        until(f"the members are {expected}", lambda: members(hosts[0]) == expected, WAIT_SECONDS, interval=1)
        for host in hosts:
            self.check_objects(host)


def members(host: Host) -> dict[str, str]:
    """The state of each member."""
    report = json.loads(host.run("svcnet etcd members --output json"))
    return {member["name"]: member["state"] for member in report["members"]}


def is_crash_explained(host: Host) -> bool:
    findings = json.loads(host.run("svcnet status --output json || true"))["findings"]
    crashes = [finding for finding in findings if finding["id"] == "AgentDown" and "is crashing" in finding["text"]]
    if [crash.get("causedBy", {}).get("id") for crash in crashes] != ["EtcdServerExcluded"]:
        raise RuntimeError(f"it reports: {findings}")
    return True
