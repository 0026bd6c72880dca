"""The guides in docs/: each shell block runs unchanged, with real containers, on the machines that its first line names.

Only what a guide lists as prerequisites is set up here. A block with a shortened join line stands for the line that the
previous block has printed.
"""

import contextlib
import json
import subprocess
from collections.abc import Callable, Iterator
from functools import partial

import actions
import lan
import pki
from host import WAIT_SECONDS, Host
from machine import command
from shared import REPOSITORY
from wait import until
from world import DOWNLOADS, World

# Runs a script that must succeed, and returns its output.
Shell = Callable[[str], str]
EXPECTATION = "# prints: "
ACME_PORT = 14000
# The CA queries the public zone, which differs from the router's.
PUBLIC_NAME_SERVER = "192.168.1.62"
ACME_ROOT = lan.STATE / "acme-root.crt"
# A machine with the programs of this one, and private copies of /etc and /run.
PRIVATE_FILES = """
mount -t proc proc /proc
mount -t tmpfs tmpfs /mnt
mkdir /mnt/etc /mnt/work /mnt/hosts
mount -t overlay overlay -o lowerdir=/etc,upperdir=/mnt/etc,workdir=/mnt/work /etc
mount --bind {state} /mnt/hosts
mount -t tmpfs tmpfs /run
mkdir /run/dbus /run/bird {state}
mount --bind /mnt/hosts {state}
rm /etc/resolv.conf
echo nameserver {router} >/etc/resolv.conf
echo ready
exec sleep infinity
"""


def tell(world: World) -> None:
    with world.step("one box"), dns_hosting(), machine([]) as router, machine(lan.LAPTOP.enter) as laptop:
        one_box(world, router, laptop)

    with world.step("three servers"), machine([]) as router, machine(lan.LAPTOP.enter) as laptop:
        three_servers(world, router, laptop)


def one_box(world: World, router: Shell, laptop: Shell) -> None:
    box = world.fresh_host("box", is_online=True)
    world.download(box)
    start_acme_server(router)
    laptop("dbus-daemon --system --nopidfile && avahi-daemon --daemonize --no-drop-root --no-chroot --no-rlimits")

    acme = f"SVCNET_ACME_SERVER=https://mirror.example.com:{ACME_PORT}/dir"
    acme += " SVCNET_ACME_CA_FILE=/etc/ssl/certs/ca-certificates.crt"
    machines: dict[str, Shell] = {
        "box": lambda script: on_host(box, f"export {acme}\n{script}"),
        "laptop": lambda script: laptop(f"export CURL_CA_BUNDLE={ACME_ROOT}\n{script}"),
    }
    follow("guide-one-box.md", machines)
    box.cut_power()


def three_servers(world: World, router: Shell, laptop: Shell) -> None:
    servers = [world.fresh_host(name, is_online=True) for name in ("s1", "s2", "s3")]
    router("echo 1 >/proc/sys/net/ipv4/ip_forward")
    router("echo 'router id 192.168.1.1; protocol device {}' >/etc/bird/bird.conf && bird")

    world.download(servers[0])
    shells: dict[str, Shell] = {host.name: partial(on_host, host) for host in servers}
    follow("guide-three-servers.md", shells | {"router": router, "laptop": laptop})

    # Without this NOTIFICATION, the router drops the stopped server only after the time for a graceful restart.
    session = router("birdc show protocols all s1")
    assert "Received: Administrative shutdown" in session, session


def follow(page: str, machines: dict[str, Shell]) -> None:
    checked = 0
    printed = ""
    for block in (REPOSITORY / "docs" / page).read_text().split("```sh\n")[1:]:
        names, _, script = block.partition("\n```")[0].partition("\n")
        if script.startswith(actions.LINE_START):
            script = actions.line_in(printed)
        for name in names.removeprefix("# on ").split(", "):
            if EXPECTATION not in script:
                printed = machines[name](script)
                continue
            for line in script.splitlines():
                until(f"{name}: {line}", partial(prints, machines[name], line), WAIT_SECONDS, interval=1)
                checked += 1
    assert checked >= 4, f"{page} has only {checked} commands with an expected output"


def prints(shell: Shell, line: str) -> bool:
    script, _, expected = line.partition(EXPECTATION)
    output = shell(script)
    if expected not in output:
        raise RuntimeError(f"it prints: {output}")
    return True


def on_host(host: Host, script: str) -> str:
    return host.run(f"exec 2>&1\nmkdir -p {DOWNLOADS}\ncd {DOWNLOADS}\n{script}")


@contextlib.contextmanager
def machine(enter_network: list[str]) -> Iterator[Shell]:
    """A machine whose processes exit with the block."""
    private = ["unshare", "--mount", "--pid", "--fork", "--kill-child"]
    setup = PRIVATE_FILES.format(state=lan.STATE, router=lan.ROUTER)
    with subprocess.Popen([*enter_network, *private, "sh", "-ec", setup], stdout=subprocess.PIPE) as process:
        try:
            assert process.stdout and process.stdout.readline() == b"ready\n"
            enter = ["nsenter", f"--target={process.pid}", "--net", "--mount"]
            enter.append(f"--pid=/proc/{process.pid}/ns/pid_for_children")
            yield lambda script: command(*enter, "bash", "-ec", script)
        finally:
            process.kill()


@contextlib.contextmanager
def dns_hosting() -> Iterator[None]:
    """The name servers of example.com, and Cloudflare's API for them."""
    certificate, key = pki.PUBLIC.issue("api.cloudflare.com")
    port = lan.Port("hosting", lan.DNS_HOSTING_NUMBER)
    port.connect()
    try:
        with machine(port.enter) as shell:
            shell(f"{REPOSITORY}/test/e2e/dns-hosting /run/dns {certificate} {key} >/run/dns.log 2>&1 &")
            until("the name servers are up", lambda: shell("cat /run/dns.log >&2; ls /run/dns/ready"))
            yield
    finally:
        port.disconnect()


def start_acme_server(router: Shell) -> None:
    certificate, key = pki.PUBLIC.issue("acme", "mirror.example.com")
    settings = {
        "listenAddress": f"{lan.INTERNET}:{ACME_PORT}",
        "managementListenAddress": "127.0.0.1:15000",
        "certificate": str(certificate),
        "privateKey": str(key),
        "httpPort": 80,
        "tlsPort": 443,
    }
    file = lan.STATE / "pebble.json"
    file.write_text(json.dumps({"pebble": settings}))
    router(f"PEBBLE_VA_NOSLEEP=1 pebble -config {file} -dnsserver {PUBLIC_NAME_SERVER}:53 >/run/pebble.log 2>&1 &")
    until("Pebble answers", lambda: router(f"curl -fsSk https://127.0.0.1:15000/roots/0 | tee {ACME_ROOT}"))
