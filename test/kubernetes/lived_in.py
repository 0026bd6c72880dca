"""Makes the cluster a lived-in one, with the fixture of the lab tests. The operator runs in the sandbox itself."""

import shlex
import shutil
import subprocess

from cluster import Cluster
from machine import command
from programs import REPOSITORY

from images import CLIENT_IMAGE

VARIANTS = ("ingress", "gateways")
FIXTURE = str(REPOSITORY / "test/e2e/lived-in/fixture")
# Outside /run, which the machines do not share with the sandbox.
DIRECTORY = REPOSITORY / "target/kubernetes/lived-in"

# The operator exits when its input is closed, so its process object must stay referenced.
operators: list[subprocess.Popen[bytes]] = []


def prepare(address: str) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Returns the flags of the server, and those of all agents."""
    shutil.rmtree(DIRECTORY, ignore_errors=True)
    command(FIXTURE, "prepare", str(DIRECTORY), address)
    return flags("server"), flags("agent")


def flags(role: str) -> tuple[str, ...]:
    return tuple((DIRECTORY / f"{role}.flags").read_text().splitlines())


def install(variant: str, cluster: Cluster) -> None:
    operators.append(subprocess.Popen([FIXTURE, "serve", DIRECTORY], stdin=subprocess.PIPE))

    words = [FIXTURE, "install", str(DIRECTORY), f"--image={CLIENT_IMAGE}"]
    if variant == "gateways":
        words.append("--without-ingress")
    cluster.svcnet.run(shlex.join(words))
