"""svcnet beside Docker, whose container keeps its network before, during and after the installation."""

import actions
import lan
import recording
import traffic
from host import WAIT_SECONDS, Host
from wait import until
from world import DOWNLOADS, World

import images

# The data of Docker and of the host's containerd change by themselves.
OF_THE_HOST = r"file /var/lib/(containerd|docker)/|runtime file /run/(containerd|docker)/"
# The configuration in Docker's own package containerd.io.
WITHOUT_CRI = 'disabled_plugins = ["cri"]\n'


def tell(world: World) -> None:
    with world.step("Debian's docker.io, whose containerd svcnet uses"):
        box = host_with_docker(world, has_cri=True)
        beside_docker(box, "containerd.service")

    with world.step("a containerd without CRI, beside which svcnet runs its own"):
        box = host_with_docker(world, has_cri=False)
        beside_docker(box, "svcnet-containerd.service")


def host_with_docker(world: World, has_cri: bool) -> Host:
    box = world.fresh_host("box", is_online=True)
    world.download(box)
    box.install_package("docker.io")
    if has_cri:
        actions.configure_containerd(box)
    else:
        box.write("/etc/containerd/config.toml", WITHOUT_CRI)
    box.reboot()

    archive = lan.STATE / "docker.tar"
    images.write(archive, {"web:1": images.WEB})
    box.copy(archive, f"{DOWNLOADS}/web.tar")
    box.run(f"docker load --input {DOWNLOADS}/web.tar")
    box.run("docker run --detach --name web --publish 8080:80 web:1")
    box.until("curl -fsS 127.0.0.1:8080", "nginx")
    # A link-local address gets its route after duplicate address detection, when its flags are only 0x80 (permanent).
    for link in ("docker0", "veth"):
        box.until(f"grep -E ' 80 +{link}' /proc/net/if_inet6", link)
    return box


def beside_docker(box: Host, runtime_unit: str) -> None:
    def use_container() -> None:
        assert "nginx" in lan.LAPTOP.get(f"http://{box.address}:8080")
        box.run(f"docker exec web nc -w 10 {lan.INTERNET} 80 -e true")

    use_container()
    before = recording.of(box)
    with traffic.uninterrupted("Docker's container", use_container):
        actions.install(box, f"{actions.INSTALL} --node-load-balancer")
        actions.run_web(box)
        box.run("kubectl create ingress web --rule '/*=web:80'")
        box.run(f"kubectl exec deploy/web -- nc -w 10 {lan.INTERNET} 80 -e true")
        until("the Ingress answers", lambda: "nginx" in lan.LAPTOP.get(f"http://{box.address}"), WAIT_SECONDS)

        # Each pod has a shim in the control group of its runtime.
        shims = box.run(
            "for pid in $(grep -lsa 'namespace.k8s[.]io' /proc/*/cmdline); do cat ${pid%/*}/cgroup; done || true"
        )
        assert f"/{runtime_unit}" in shims, shims
        box.run("svcnet uninstall")

    assert box.run("ctr --namespace k8s.io containers list --quiet") == ""
    recording.assert_unchanged(box, before, OF_THE_HOST)
