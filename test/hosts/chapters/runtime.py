"""svcnet's own containerd: registries, the images folder and the sandbox image."""

import gzip
import json
import subprocess

import actions
import lan
import notes
import private_registry
from host import Host
from world import World

import images

CTR = f"{actions.RUNTIME}/ctr --address /run/svcnet-containerd/containerd.sock --namespace k8s.io images"
SANDBOX_IMAGE = "svcnet.invalid/pause:1"
PIN = "io.cri-containerd.pinned=pinned"
FOLDER = "/var/lib/svcnet/images"
REGISTRIES = "/etc/svcnet/registries.yaml"
MIRROR = f'mirrors:\n  "*":\n    endpoint: ["https://{private_registry.NAME}"]\n'
# Neither name resolves, so only the mirror can supply these images.
MIRRORED = ("one.example.org/nginx", "two.example.org/nginx")


def tell(world: World) -> None:
    box = world.fresh_host("box", is_online=True)
    world.download(box)

    with world.step("pull through a mirror with a password and a private CA"):
        notes.configure_registry(box)
        box.write(REGISTRIES, box.path(REGISTRIES).read_text() + MIRROR)
        box.path(REGISTRIES).chmod(0o600)
        actions.install(box)
        actions.run_web(box, image=MIRRORED[0])
        box.run("test -z $(find /var/lib/svcnet/containerd -maxdepth 1 -perm /077) && test ! -e /opt/containerd")
        box.until("kubectl get --raw /api/v1/nodes/box/proxy/metrics/cadvisor", 'container="nginx"')

    with world.step("keep the last valid registries file, and the pods"):
        before = box.run("kubectl get pods --output 'jsonpath={..containerID}'")
        box.write(REGISTRIES, MIRROR.replace("endpoint", "endpoints"))
        box.fails("svcnet check --with-kubelet", r"mirrors\.\*\.endpoints: did you mean endpoint\?")
        box.run("systemctl restart svcnet-containerd")
        actions.run_web(box, "second", image=MIRRORED[1])
        assert before in box.run("kubectl get pods --output 'jsonpath={..containerID}'")
        box.path(REGISTRIES).unlink()

    with world.step("import the images folder in spite of bad archives"):
        import_folder(box)

    with world.step("import removed images again"):
        box.run(f"{CTR} remove {SANDBOX_IMAGE} docker.io/library/plain:1")
        box.until(f"{CTR} list name=={SANDBOX_IMAGE}", PIN)
        box.until(f"{CTR} list name==docker.io/library/plain:1", PIN)

    with world.step("unpin the images of removed archives"):
        box.run(f"rm {FOLDER}/*")
        box.until(f"test $({CTR} list | grep '^docker.io' | grep -c pinned) = 0")
        box.until("svcnet status | { ! grep ImageImportFailed; }")
        assert PIN in box.run(f"{CTR} list name=={SANDBOX_IMAGE}")

    with world.step("use another sandbox image"):
        box.write(f"{FOLDER}/sandbox.tar", "")
        images.write(box.path(f"{FOLDER}/sandbox.tar"), {"docker.io/library/sandbox:1": images.WAIT})
        box.until(f"{CTR} list name==docker.io/library/sandbox:1", PIN)
        box.run("svcnet config set server --pause-image sandbox:1 && systemctl restart svcnet-containerd")
        actions.run_web(box, "third", image="plain:1")
        assert "library/sandbox:1" in box.run(f"{CTR.removesuffix('images')} containers list")


def import_folder(box: Host) -> None:
    folder = box.path(FOLDER)
    folder.mkdir(parents=True, exist_ok=True)
    (folder / "a-truncated.tar.gz").write_bytes(gzip.compress(archive("truncated:1"), 1)[:100_000])
    (folder / "b-list.txt").write_text("docker.io/library/nginx\n")
    (folder / "compressed.tar.gz").write_bytes(gzip.compress(archive("compressed:1"), 1))
    (folder / "plain.tar").write_bytes(archive("plain:1"))
    zstd = subprocess.run(["zstd"], input=archive("zstd:1"), stdout=subprocess.PIPE, check=True)
    (folder / "zstd.tar.zst").write_bytes(zstd.stdout)

    for name in ("compressed", "plain"):
        box.until(f"{CTR} list name==docker.io/library/{name}:1", PIN)
    for file in ("a-truncated.tar.gz", "b-list.txt"):
        box.until("svcnet status || true", file)
    actions.run_web(box, "imported", image="compressed:1")

    node = json.loads(box.run("kubectl get node box --output json"))
    if node["status"]["nodeInfo"]["containerRuntimeVersion"].startswith("containerd://1."):
        box.until("svcnet status || true", "zstd needs containerd 2")
    else:
        box.until("svcnet status || true", "(3): pinned")
        actions.run_web(box, "zstd", image="zstd:1")


def archive(name: str) -> bytes:
    file = lan.STATE / "archive.tar"
    images.write(file, {f"docker.io/library/{name}": [*images.WEB, name]})
    return file.read_bytes()
