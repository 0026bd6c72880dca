"""The agent keeps the kubelet and containerd configured and responsive, on a host with the limits of LXC."""

import actions
import lan
import notes
import private_registry
from host import Host
from world import World

SETTINGS = "/etc/svcnet/kubelet.yaml"
REGISTRIES = "/etc/svcnet/registries.yaml"
CONFIGURATION = "/var/lib/svcnet/kubelet/config.json"
KUBELET = "svcnet-kubelet"
CONTAINERD = "svcnet-containerd"
HEALTH = "curl -fsS --max-time 5 127.0.0.1:10248/healthz"
STATUS = "svcnet status || true"
CONTAINERS = "kubectl get pods --selector app=web --output 'jsonpath={..containerID}'"


def tell(world: World) -> None:
    box = world.fresh_host("box", is_online=True)
    world.download(box)

    with world.step("install without the kernel's log and parameters, and with a taint"):
        box.run("rm /dev/kmsg && mount -o remount,bind,ro /proc/sys/vm/overcommit_memory")
        box.write(SETTINGS, "registerWithTaints: [{key: edge, effect: NoSchedule}]\n")
        actions.install(box)
        assert box.run("cat /proc/sys/vm/overcommit_memory") == "0"
        box.run("kubectl taint node box edge:NoSchedule-")
        actions.run_web(box)
        box.run("kubectl exec deployment/web -- cat /var/run/secrets/kubernetes.io/serviceaccount/namespace")
        containers = box.run(CONTAINERS)

    with world.step("apply new settings and another resolver file"):
        box.run("mkdir -p /run/systemd/resolve && cp /etc/resolv.conf /run/systemd/resolve/")
        box.write("/etc/resolv.conf", "nameserver 127.0.0.53\n")
        box.until(f"cat {CONFIGURATION}", "/run/systemd/resolve/resolv.conf")
        box.write("/etc/resolv.conf", f"nameserver {lan.ROUTER}\n")
        box.write(SETTINGS, "maxPods: 50\n")
        notes.configure_registry(box)
        mirror = f'mirrors: {{"*": {{endpoint: ["https://{private_registry.NAME}"]}}}}\n'
        box.write(REGISTRIES, box.path(REGISTRIES).read_text() + mirror)
        wait_for_max_pods(box, 50)
        box.until("cat /var/lib/svcnet/kubelet/working-settings.json", "maxPods")
        box.until("cat /var/lib/svcnet/containerd/working-settings.json", "mirrors")

    with world.step("ignore invalid settings and a damaged certificate"):
        kubelet = process(box, KUBELET)
        box.write(SETTINGS, "evictionHard: {memory.available: 200MB}\n")
        box.write("/etc/svcnet/registry-ca.crt", "")
        box.until(STATUS, "evictionHard.memory.available must be")
        box.until(STATUS, "must contain a certificate")
        box.until("cat /run/svcnet-containerd/certs.d/*.pem", "CERTIFICATE")
        actions.run_web(box, "mirrored", image="one.example.org/nginx")
        assert process(box, KUBELET) == kubelet

    with world.step("restart hung programs"):
        hung = [process(box, unit) for unit in (KUBELET, CONTAINERD)]
        box.run(f"kill -STOP {' '.join(hung)}")
        for pid in hung:
            box.until(f"test ! -e /proc/{pid}")
        wait_for_max_pods(box, 50)
        assert box.run(CONTAINERS) == containers

    with world.step("revert settings that only the kubelet rejects, also after a reboot"):
        # The kubelet exits only after it has begun to report its health.
        box.write(SETTINGS, "maxPods: 60\nsystemReserved: {ephemeral-storage: 9Pi}\n")
        wait_for_fallback(box)
        assert box.run(CONTAINERS) == containers
        box.reboot()
        wait_for_fallback(box)
        actions.check_web(box)

    with world.step("leave a stopped kubelet stopped"):
        box.run(f"systemctl stop {KUBELET}")
        box.write(SETTINGS, "maxPods: 70\n")
        box.path(REGISTRIES).unlink()
        # This takes longer than a restart of the kubelet would.
        box.until("cat /var/lib/svcnet/containerd/working-settings.json", '"text":""')
        assert process(box, KUBELET) == "0"
        box.run(f"systemctl start {KUBELET}")
        wait_for_max_pods(box, 70)

    with world.step("postpone a restart while config.yaml is invalid or not applied"):
        kubelet = process(box, KUBELET)
        box.run("echo 'no-such-key: 1' >>/etc/svcnet/config.yaml")
        box.write(SETTINGS, "maxPods: 75\n")
        box.until("journalctl --unit svcnet-server", "is postponed")
        box.run("sed -i 's|no-such-key: 1|run-dir: /run/other|' /etc/svcnet/config.yaml")
        box.until("journalctl --unit svcnet-server", "run-dir has changed")
        assert process(box, KUBELET) == kubelet
        box.run("sed -i /^run-dir/d /etc/svcnet/config.yaml")
        wait_for_max_pods(box, 75)

    with world.step("start with new settings on a full disk"):
        box.run(f"systemctl stop {KUBELET} {CONTAINERD}")
        box.write(SETTINGS, "maxPods: 80\n")
        box.fails("fallocate -l 1T /root/large; cat /dev/zero >/root/rest", "No space left")
        box.run(f"systemctl start {CONTAINERD} {KUBELET}")
        box.until(f"cat {CONFIGURATION}", '"maxPods": 80')
        box.until(HEALTH, "ok")
        box.run("rm -f /root/large /root/rest")
        wait_for_max_pods(box, 80)
        actions.check_web(box)

    with world.step("uninstall beside a container with the kubelet's arguments"):
        box.write("/root/imitate", f"exec sh -c 'touch /root/started; sleep 900; true' --config={CONFIGURATION}\n")
        box.run("systemd-run unshare --pid --fork sh /root/imitate")
        box.until("test -e /root/started")
        box.run("svcnet uninstall --yes")
        box.run("test ! -e /run/svcnet && test ! -e /var/lib/svcnet/containerd")


def process(box: Host, unit: str) -> str:
    return box.run(f"systemctl show --value --property MainPID {unit}")


def wait_for_max_pods(box: Host, count: int) -> None:
    box.until("kubectl get --request-timeout 10s --raw /api/v1/nodes/box/proxy/configz", f'"maxPods":{count},')


def wait_for_fallback(box: Host) -> None:
    box.until(STATUS, "fails with these settings")
    wait_for_max_pods(box, 50)
