"""Stand-ins for the release pages of Kubernetes, containerd, runc and etcd, and for Docker Hub.

They answer under their real names, with a certificate that hosts trust, and as a mirror at mirror.example.com. Every
version gets the same programs.
"""

import contextlib
import enum
import functools
import hashlib
import io
import re
import ssl
import tarfile
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import downloads
import lan
import pki
import registry
from runtime_bundle import COMPONENTS, sha256

import images

MIRROR_NAME = "mirror.example.com"
MIRROR = f"https://{MIRROR_NAME}"
# One line for each request.
LOG = lan.STATE / "internet.log"
FAULT_FILE = lan.STATE / "internet.fault"

KUBERNETES = re.compile(r"dl\.k8s\.io/release/v[\d.]+/bin/linux/amd64/(?P<name>kubelet|kubectl)(?P<sum>\.sha256)?")
CONTAINERD = re.compile(
    r"github\.com/containerd/containerd/releases/download/v(?P<version>[\d.]+)/"
    r"(?P<name>containerd(-static)?-(?P=version)-linux-amd64\.tar\.gz)(?P<sum>\.sha256sum)?"
)
RUNC = re.compile(r"github\.com/opencontainers/runc/releases/download/v[\d.]+/runc\.(amd64|(?P<sum>sha256sum))")
ETCD = re.compile(
    r"github\.com/etcd-io/etcd/releases/download/(?P<tag>v[\d.]+)/"
    r"(etcd-(?P=tag)-linux-amd64\.tar\.gz|(?P<sum>SHA256SUMS))"
)


class Fault(enum.Enum):
    """What happens to the download of the kubelet."""

    CORRUPT = "corrupt"
    TRUNCATED = "truncated"


@contextlib.contextmanager
def failing(fault: Fault) -> Iterator[None]:
    FAULT_FILE.write_text(fault.value)
    try:
        yield
    finally:
        FAULT_FILE.unlink()


def containerd_archive() -> Path:
    """containerd's programs in the format of its releases."""
    found = downloads.node_programs()
    members = {name: found[name] for name in COMPONENTS["containerd"]}
    key = hashlib.sha256(b"".join(sha256(path).encode() for path in members.values())).hexdigest()[:12]

    def create(folder: Path) -> None:
        with tarfile.open(folder / "containerd.tar.gz", "w:gz", compresslevel=1) as archive:
            for name, path in members.items():
                archive.add(path, f"bin/{name}")

    return downloads.cached(f"containerd-{key}", create) / "containerd.tar.gz"


@functools.cache
def etcd_archive(program: Path, folder: str) -> bytes:
    """etcd in the format of its releases, whose folder has the version in its name."""
    content = io.BytesIO()
    with tarfile.open(fileobj=content, mode="w:gz", compresslevel=1, format=tarfile.GNU_FORMAT) as archive:
        archive.add(program, f"{folder}/etcd")
    return content.getvalue()


def etcd_file(match: re.Match[str], program: Path) -> bytes:
    folder = f"etcd-{match['tag']}-linux-amd64"
    archive = etcd_archive(program, folder)
    if not match["sum"]:
        return archive
    # One list for all systems.
    other = f"{'0' * 64}  etcd-{match['tag']}-darwin-amd64.zip\n"
    return f"{other}{hashlib.sha256(archive).hexdigest()}  {folder}.tar.gz\n".encode()


def release_file(url: str, files: dict[str, Path]) -> bytes | None:
    """The content at a URL without its scheme."""
    if "etcd" in files and (match := ETCD.fullmatch(url)):
        return etcd_file(match, files["etcd"])

    if match := KUBERNETES.fullmatch(url):
        file = files[match["name"]]
        checksums = "{}"
    elif match := CONTAINERD.fullmatch(url):
        file = files["containerd.tar.gz"]
        checksums = f"{{}}  {match['name']}\n"
    elif match := RUNC.fullmatch(url):
        file = files["runc"]
        # One signed list for all architectures.
        checksums = (
            "-----BEGIN PGP SIGNED MESSAGE-----\nHash: SHA256\n\n"
            f"{'0' * 64}  runc.arm64\n{{}}  runc.amd64\n{'1' * 64}  runc.amd64.asc\n"
            "-----BEGIN PGP SIGNATURE-----\n\nAAAA\n-----END PGP SIGNATURE-----\n"
        )
    else:
        return None
    return checksums.format(sha256(file)).encode() if match["sum"] else file.read_bytes()


class Handler(BaseHTTPRequestHandler):
    files: dict[str, Path]

    def do_GET(self) -> None:
        name = self.headers["Host"]
        url = self.path.lstrip("/") if name == MIRROR_NAME else name + self.path
        with LOG.open("a") as log:
            log.write(f"{self.client_address[0]} {name}{self.path}\n")

        if name == "registry-1.docker.io":
            self.send_response(307)
            self.send_header("Location", f"http://{lan.INTERNET}:{registry.PORT}{self.path}")
            self.end_headers()
        elif content := release_file(url, self.files):
            self.send_response(200)
            self.send_header("Content-Length", str(len(content)))
            self.end_headers()
            if self.command == "GET":
                with contextlib.suppress(OSError):
                    self.wfile.write(damaged(content) if url.endswith("/kubelet") else content)
        else:
            self.send_error(404)

    do_HEAD = do_GET

    def log_message(self, *_: object, **__: object) -> None:
        pass


def damaged(content: bytes) -> bytes:
    if not FAULT_FILE.exists():
        return content
    if Fault(FAULT_FILE.read_text().strip()) is Fault.TRUNCATED:
        return content[: len(content) // 2]
    # The program still runs, so only its checksum shows the difference.
    return content[:-1] + bytes([content[-1] ^ 1])


def start(serves_etcd: bool) -> None:
    LOG.touch()
    hub = lan.STATE / "hub.tar"
    images.write(hub, {images.CLIENT_IMAGE: images.WAIT, images.WEB_IMAGE: images.WEB})
    registry.start(lan.INTERNET, [hub])

    Handler.files = downloads.node_programs() | {"containerd.tar.gz": containerd_archive()}
    if serves_etcd:
        Handler.files["etcd"] = downloads.etcd_program()
    pki.PUBLIC.create()
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(*pki.PUBLIC.issue(*lan.INTERNET_NAMES))

    plain = ThreadingHTTPServer((lan.INTERNET, 80), Handler)
    secure = ThreadingHTTPServer((lan.INTERNET, 443), Handler)
    secure.socket = context.wrap_socket(secure.socket, server_side=True, do_handshake_on_connect=False)
    for server in (plain, secure):
        threading.Thread(target=server.serve_forever, daemon=True).start()
