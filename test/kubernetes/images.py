"""Small images made of this machine's busybox: one for clients, a web server, and the one that keeps a
pod's namespaces."""

import hashlib
import io
import json
import os
import platform
import shutil
import subprocess
import tarfile
from pathlib import Path

from programs import Missing

SANDBOX_IMAGE = "registry.k8s.io/pause:3.10.1"
CLIENT_IMAGE = "docker.io/library/busybox:latest"
ARCHITECTURES = {"x86_64": "amd64", "aarch64": "arm64"}
# Process 1 of a pod ends at once when asked.
WAIT = ["/bin/sh", "-c", "trap 'exit 0' TERM; while :; do sleep 3600 & wait $!; done"]
# A stand-in for the web server of most tutorials: its page at its usual place and port.
WEB_IMAGE = "docker.io/library/nginx:latest"
WEB = ["/bin/sh", "-c", "trap 'exit 0' TERM; httpd -f -p 80 -h /usr/share/nginx/html & wait $!"]
WELCOME = b"<h1>Welcome to nginx!</h1>\n"

COMMANDS = {SANDBOX_IMAGE: WAIT, CLIENT_IMAGE: WAIT, WEB_IMAGE: WEB}
# Different images with one repository and tag, for the check `registries`. Each prints its own reference.
ECHO_COMMANDS = {
    reference: ["/bin/echo", reference]
    for reference in ("team/echo:1", "registry.k8s.io/team/echo:1", "registry.example:5443/team/echo:1")
}


def write(path: Path, commands: dict[str, list[str]] = COMMANDS, programs: dict[str, Path] | None = None) -> None:
    """Writes an archive for `ctr images import`, with an image for each reference in `commands`.

    `programs` are further files of the images, by their place.
    """
    busybox = Path(shutil.which("busybox") or "busybox")
    program = busybox.read_bytes()
    if b"ld-linux" in program[:4096]:
        raise Missing(f"{busybox} needs shared libraries: apt install busybox-static")
    listed = subprocess.run([busybox, "--list"], check=True, capture_output=True, text=True)
    layer = filesystem(program, [applet for applet in listed.stdout.split() if applet != "busybox"], programs or {})
    digest = hashlib.sha256(layer).hexdigest()
    files = {f"{digest}.tar": layer}
    manifest = []
    for reference, arguments in commands.items():
        config = {
            "architecture": ARCHITECTURES.get(platform.machine(), "amd64"),
            "os": "linux",
            "config": {"Cmd": arguments, "Env": ["PATH=/bin"]},
            "rootfs": {"type": "layers", "diff_ids": [f"sha256:{digest}"]},
        }
        content = json.dumps(config).encode()
        name = f"{hashlib.sha256(content).hexdigest()}.json"
        files[name] = content
        manifest.append({"Config": name, "RepoTags": [reference], "Layers": [f"{digest}.tar"]})
    files["manifest.json"] = json.dumps(manifest).encode()
    aside = path.with_name(f"{path.name}.{os.getpid()}")
    with tarfile.open(aside, "w") as archive:
        for name, content in files.items():
            add(archive, name, content)
    aside.replace(path)


def filesystem(busybox: bytes, applets: list[str], programs: dict[str, Path]) -> bytes:
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        pages = ("usr", "usr/share", "usr/share/nginx", "usr/share/nginx/html")
        for folder in ("bin", "dev", "etc", "proc", "sys", "tmp", *pages):
            entry = tarfile.TarInfo(folder)
            entry.type, entry.mode = tarfile.DIRTYPE, 0o755
            archive.addfile(entry)
        add(archive, "bin/busybox", busybox, 0o755)
        add(archive, "usr/share/nginx/html/index.html", WELCOME)
        add(archive, "etc/passwd", b"root:x:0:0:root:/:/bin/sh\n")
        for place, source in programs.items():
            add(archive, place, source.read_bytes(), 0o755)
        for applet in applets:
            entry = tarfile.TarInfo(f"bin/{applet}")
            entry.type, entry.linkname = tarfile.SYMTYPE, "busybox"
            archive.addfile(entry)
    return buffer.getvalue()


def add(archive: tarfile.TarFile, name: str, content: bytes, mode: int = 0o644) -> None:
    entry = tarfile.TarInfo(name)
    entry.size, entry.mode = len(content), mode
    archive.addfile(entry, io.BytesIO(content))
