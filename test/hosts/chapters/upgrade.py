"""Two hosts of the earlier release, with their own kubelet and containerd, are upgraded and keep both."""

import actions
import downloads
import notes
import pki
import private_registry
import recording
import traffic
from host import Host
from runtime_bundle import sha256
from world import DOWNLOADS, RELEASED, World

# The host's containerd keeps its images and its database.
OF_THE_HOST = r"file /var/lib/containerd/|runtime file /run/containerd/"
BACKUP = f"{DOWNLOADS}/cluster.backup"
OWN_PROGRAMS = "sha1sum /etc/containerd/config.toml /usr/bin/containerd /usr/local/bin/kube{let,ctl}"
CREDENTIALS = f"""
[plugins."io.containerd.grpc.v1.cri".registry.configs."{private_registry.NAME}"]
  auth = {{ username = "{private_registry.USER}", password = "{private_registry.PASSWORD}" }}
  tls = {{ ca_file = "/etc/containerd/registry-ca.crt" }}
"""


def tell(world: World) -> None:
    box = world.fresh_host("box", is_online=True)
    two = world.fresh_host("two", is_online=True)

    with world.step("install the earlier release"):
        for host in (box, two):
            set_up_runtime(host)
            world.download_released(host)
        before = recording.of(two)
        install_released(box, two)
        application = notes.Notes(box)
        application.add("released")
        actions.run_web(box, replicas=2)

    with world.step("upgrade both hosts"):
        upgrade(world, box, two, application)
        application.add("upgraded")

    with world.step("reboot"):
        for host in (box, two):
            host.reboot()
        application.add("rebooted")
        application.check(through=two)

    with world.step("back up, wipe, and restore on a bare host"):
        box.run(f"svcnet backup {BACKUP} --volumes")
        two.copy(box.path(BACKUP), BACKUP)
        box = world.fresh_host("box", is_online=True)
        bare = recording.of(box)
        world.download(box)
        box.copy(two.path(BACKUP), BACKUP)
        notes.configure_registry(box)
        actions.install(box, f"{actions.INSTALL} --restore {BACKUP}")
        application.add("restored")
        application.check(through=two)

    with world.step("uninstall"):
        two.run("svcnet uninstall")
        assert two.run("ctr --namespace k8s.io containers list --quiet") == ""
        recording.assert_unchanged(two, before, OF_THE_HOST)
        box.run("svcnet uninstall")
        actions.remove_user_files(box, *notes.REGISTRY_FILES)
        recording.assert_unchanged(box, bare)


def set_up_runtime(host: Host) -> None:
    """Gives the host a containerd, a kubelet and a kubectl of its own."""
    host.install_package("containerd")
    for name in ("kubelet", "kubectl"):
        host.copy(downloads.node_programs()[name], f"/usr/local/bin/{name}")

    host.copy(pki.PRIVATE.certificate, "/etc/containerd/registry-ca.crt")
    with host.path("/etc/containerd/config.toml").open("a") as file:
        file.write(CREDENTIALS)
    # The stand-in for Docker Hub replaces registry.k8s.io too.
    actions.configure_containerd(host, 'sandbox_image = "docker.io/library/busybox:latest"')


def release_has_installer(host: Host) -> bool:
    """Whether the earlier release has `svcnet install` and `svcnet upgrade`. Otherwise its install.sh does the work."""
    return "\n  upgrade " in host.run(f"{RELEASED}/svcnet --help")


def install_released_server(box: Host, flags: str = "") -> None:
    box.run(f"cd {RELEASED} && ./install.sh server --with-kubelet {flags}")
    if not release_has_installer(box):
        box.run("mkdir .kube && ln -s /etc/svcnet/kubeconfig.yaml .kube/config")


def install_released(box: Host, two: Host) -> None:
    install_released_server(box, "--node-load-balancer")

    token = box.run("svcnet token create --role join --node two")
    variables = f"SVCNET_SERVER=https://{box.address}:6443 SVCNET_TOKEN={token}"
    two.run(f"cd {RELEASED} && {variables} ./install.sh agent --with-kubelet")


def upgrade(world: World, box: Host, two: Host, application: notes.Notes) -> None:
    own = {host: host.run(OWN_PROGRAMS) for host in (box, two)}
    container = application.container()
    for host in (box, two):
        host.port.set_online(False)
    world.download(box)

    with traffic.uninterrupted("the application", application.read):
        actions.install(box, f"cd {DOWNLOADS} && ./install.sh server")
        application.check(through=two)
        if release_has_installer(two):
            two.run("svcnet upgrade")
            actions.assert_running(two, "svcnet-agent", actions.INSTALLED)
            assert sha256(two.path(actions.INSTALLED)) == sha256(world.svcnet)
        # This line upgrades an agent that has no `svcnet upgrade`, and must not harm one that is up to date.
        actions.install(two, actions.line_to_paste(box))
        two.run("svcnet upgrade")

    assert application.container() == container, "the upgrade restarted the application"
    box.run("ls /var/lib/svcnet/before-upgrade-*.snapshot")
    for host, unit in ((box, "svcnet-server"), (two, "svcnet-agent")):
        assert sha256(host.path(actions.INSTALLED)) == sha256(world.svcnet)
        actions.assert_running(host, unit, actions.INSTALLED)
        actions.assert_running(host, "svcnet-kubelet", "/usr/local/bin/kubelet")
        assert host.run(OWN_PROGRAMS) == own[host]
        host.run(f"test ! -e {actions.RUNTIME} && ! systemctl cat svcnet-containerd")
    actions.check_web(box)
