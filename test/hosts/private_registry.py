"""Debian's docker-registry on the LAN, with a password and a certificate from a private CA."""

import base64
import json
import ssl
import subprocess
import urllib.request
from pathlib import Path

import downloads
import lan
import pki
import registry
from wait import until

import images

PORT = 5000
NAME = f"{lan.REGISTRY_NAME}:{PORT}"
WEB_IMAGE = f"{NAME}/nginx:latest"
USER = "deploy"
PASSWORD = "correct-horse"
# bcrypt, the only hash that the registry accepts.
PASSWORD_HASH = "$2b$04$F2uPNNanuLkMeefXk6ZayeNt3QtTbcrQY9RuJKdkjg188tlJp4jPm"
LOG = lan.STATE / "registry.log"


def start() -> None:
    pki.PRIVATE.create()
    certificate, key = pki.PRIVATE.issue(lan.REGISTRY_NAME)
    passwords = lan.STATE / "htpasswd"
    passwords.write_text(f"{USER}:{PASSWORD_HASH}\n")
    settings = {
        "version": "0.1",
        "storage": {"filesystem": {"rootdirectory": str(lan.STATE / "registry")}},
        "auth": {"htpasswd": {"realm": "private", "path": str(passwords)}},
        "http": {"addr": f"{lan.REGISTRY}:{PORT}", "tls": {"certificate": str(certificate), "key": str(key)}},
    }
    file = lan.STATE / "registry.yaml"
    file.write_text(json.dumps(settings))

    with LOG.open("w") as log:
        subprocess.Popen(
            [downloads.registry_program(), "serve", file], stdin=subprocess.DEVNULL, stdout=log, stderr=log
        )
    until("the private registry answers", lambda: request("GET", "/v2/") is not None, 60, LOG.read_text)

    archive = lan.STATE / "private.tar"
    images.write(archive, {WEB_IMAGE: images.WEB})
    push(archive)


def push(archive: Path) -> None:
    """Uploads the images of an archive in the format of `docker save` (OCI Distribution, "Pushing")."""
    blobs, manifests = registry.read(archive)
    for (_, repository, reference), manifest in manifests.items():
        if reference.startswith("sha256:"):
            continue
        parts = json.loads(manifest)
        for part in (parts["config"], *parts["layers"]):
            upload = request("POST", f"/v2/{repository}/blobs/uploads/")
            request("PUT", f"{upload}&digest={part['digest']}", blobs[part["digest"]])
        request("PUT", f"/v2/{repository}/manifests/{reference}", manifest, registry.MANIFEST)


def request(method: str, path: str, body: bytes = b"", media_type: str = "application/octet-stream") -> str:
    """Returns the path in the response's Location header."""
    origin = f"https://{lan.REGISTRY}:{PORT}"
    credentials = base64.b64encode(f"{USER}:{PASSWORD}".encode()).decode()
    headers = {"Authorization": f"Basic {credentials}", "Content-Type": media_type}
    # The sandbox itself does not use the LAN's name server.
    context = ssl.create_default_context(cafile=pki.PRIVATE.certificate)
    context.check_hostname = False

    with urllib.request.urlopen(
        urllib.request.Request(origin + path, body, headers, method=method), context=context
    ) as reply:
        return str(reply.headers.get("Location", "")).removeprefix(origin)


def registries_yaml(ca_file: str) -> str:
    """What a host needs to pull from here."""
    return f"""configs:
  "{NAME}":
    auth:
      username: {USER}
      password: {PASSWORD}
    tls:
      ca_file: {ca_file}
"""
