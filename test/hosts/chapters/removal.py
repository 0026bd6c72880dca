"""Uninstalling succeeds on hosts that are damaged or half removed, and leaves them as they were."""

import actions
import recording
from host import Host
from world import DOWNLOADS, RELEASED, World

from chapters import upgrade

PODS = 20
SANDBOXES = "ctr --namespace k8s.io containers list --quiet"
# The pod is not root, causes no CNI call, and makes the kubelet create a directory inside the volume.
WRITER = """
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: home}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}
---
apiVersion: v1
kind: Pod
metadata: {name: home}
spec:
  hostNetwork: true
  restartPolicy: Never
  securityContext: {runAsUser: 1000}
  volumes: [{name: data, persistentVolumeClaim: {claimName: home}}]
  containers:
  - {name: main, image: busybox, command: [sh, -c, ": >/config/db"], volumeMounts: [{name: data, mountPath: /config, subPath: config}]}
"""


def tell(world: World) -> None:
    with world.step("finish an incomplete uninstallation of the earlier release"):
        after_the_earlier_release(world)

    box = world.fresh_host("box", is_online=True)
    with world.step("write to a volume in a directory of its own"):
        upgrade.set_up_runtime(box)
        world.download(box)
        before = recording.of(box)
        actions.install(box, f"{actions.INSTALL} --default-local-storage-path /srv/volumes")
        box.run(f"kubectl apply -f - <<'EOF'{WRITER}EOF")
        box.until("kubectl get pod home --output 'jsonpath={.status.phase}'", "Succeeded")
        assert box.run("stat -c %a /srv/volumes") == "700"

    with world.step("uninstall after the loss of data, and an interrupted cleanup"):
        actions.run_web(box, replicas=PODS)
        lose_leases_and_kubelet_files(box)
        box.attempt("timeout --signal=KILL 1 svcnet cleanup --data")
        box.run("svcnet uninstall")
        assert box.run(SANDBOXES) == ""
        recording.assert_unchanged(box, before, upgrade.OF_THE_HOST)


def after_the_earlier_release(world: World) -> None:
    box = world.fresh_host("box", is_online=True)
    upgrade.set_up_runtime(box)
    world.download_released(box)
    upgrade.install_released_server(box)
    actions.run_web(box, replicas=PODS)

    box.run("systemctl stop svcnet-kubelet svcnet-server && svcnet stop-keeper")
    if upgrade.release_has_installer(box):
        # Without this file, containerd cannot stop the sandboxes.
        box.run("rm /etc/cni/net.d/10-svcnet.conflist")
    else:
        # Its CNI plugin fails while another process has locked the leases, as concurrent calls do.
        box.fails(f"cd {RELEASED} && flock /var/lib/svcnet/cni/lock ./install.sh uninstall", "svcnet was not removed")
    assert box.run(SANDBOXES) != ""
    box.run("test ! -e /etc/cni/net.d/10-svcnet.conflist")

    world.download(box)
    box.run(f"{DOWNLOADS}/svcnet uninstall")
    assert box.run(SANDBOXES) == ""
    box.run("test ! -e /var/lib/svcnet && test ! -e /var/lib/kubelet && test ! -e /etc/cni/net.d/10-svcnet.conflist")


def lose_leases_and_kubelet_files(box: Host) -> None:
    """No backup contains them. The agent rebuilds the leases, but without the IDs of their containers."""
    box.run("systemctl stop svcnet-kubelet svcnet-server && rm -r /var/lib/svcnet/cni /var/lib/svcnet/kubelet")
    box.run("systemctl start svcnet-server")
    box.until(f"test $(ls /var/lib/svcnet/cni/leases | wc -l) -ge {PODS}")
    box.run("systemctl stop svcnet-server")
