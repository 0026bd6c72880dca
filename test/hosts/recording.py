"""What an installation can leave on a host: files, units, processes, mounts, control groups and network state."""

import hashlib
import os
import re
import stat
from collections.abc import Iterator

from host import Host
from machine import command
from wait import until

# Logs, and what the tests put on a host as its administrator's downloads.
IGNORED_FILES = re.compile(r"/var/log/|/root/downloads(/|$)")
# Each boot of an untouched host changes these.
CHANGED_BY_BOOT = re.compile(r"/var/lib/systemd/random-seed$")
# systemd keeps a target active until the next boot, once any unit has wanted it. It has no process or file.
REACHED_TARGET = "unit network-online.target loaded active active"
# A link-local address gets its route after duplicate address detection, when its flags are only 0x80 (permanent).
HAS_SETTLED_ADDRESS = "[ ! -e /proc/net/if_inet6 ] || grep -E '^fe80.* 80 +eth0$' /proc/net/if_inet6"

ON_HOST = {
    "unit file": "systemctl list-unit-files --no-legend | tr -s ' '",
    "unit": "systemctl list-units --no-legend --plain | tr -s ' ' | cut -d ' ' -f 1-4",
    "mount": "cut -d ' ' -f 1-3 /proc/1/mounts",
    # systemd creates and removes the groups of its own units on demand.
    "control group": "find /sys/fs/cgroup -mindepth 2 -type d | { grep -E 'kube|svcnet|k8s|pod' || true; }",
    # The directory `systemd` has the runtime state of systemd's units, which are listed above.
    "runtime file": "find /run /dev/shm -xdev '(' -path /run/systemd -o -path /run/log ')' -prune -o -print",
    # The commands of this recording have a parent outside the host, as has systemd.
    "process": "grep -l '^PPid:.1$' /proc/[0-9]*/status | xargs -r sed -n 's/^Name:.//p'",
    "parameter": "cd /proc/sys && grep -H '' vm/overcommit_memory vm/panic_on_oom kernel/panic kernel/panic_on_oops",
}
WITH_OPENRC = {
    "unit file": "rc-update show --verbose | tr -s ' '",
    "unit": "ls /run/openrc/started",
    # An idle sysvinit has no children.
    "process": "grep -lE '^P?Pid:.1$' /proc/[0-9]*/status | xargs -r sed -n 's/^Name:.//p'",
    "runtime file": "find /run /dev/shm -xdev -path /run/openrc -prune -o -print",
}
IN_NETWORK = {
    "link": "ip -oneline link | sed -E 's/^[0-9]+: //; s/@if[0-9]+//; s/ link-netns.*//'",
    "address": "ip -brief address | sed -E 's/@if[0-9]+//' | tr -s ' '",
    "route": "ip -4 route show table all; ip -6 route show table all",
    "rule": "ip -4 rule; ip -6 rule",
    "neighbour": "ip neighbour show nud permanent",
    "nftables": "nft --stateless list ruleset",
    "tc": "tc qdisc",
    "socket": "ss --no-header --listening --numeric --tcp --udp | awk '{print $1, $5}'",
    "parameter": "grep -r '' /proc/sys/net 2>/dev/null | grep -vE 'nf_conntrack_count|tcp_fastopen_key|rss_key'",
}


def of(host: Host) -> set[str]:
    host.until(HAS_SETTLED_ADDRESS)

    lines = set(files(host))
    for kind, script in (ON_HOST | WITH_OPENRC if host.runs_openrc else ON_HOST).items():
        lines |= {
            f"{kind} {line}"
            for line in command(*host.command("bash", "-e", "-o", "pipefail", "-c", script)).splitlines()
        }
    for kind, script in IN_NETWORK.items():
        lines |= {f"{kind} {line}" for line in host.port.inspect(script).splitlines()}
    return lines - {REACHED_TARGET}


def files(host: Host) -> Iterator[str]:
    for folder, folders, names in os.walk(host.root):
        for name in (*folders, *names):
            path = os.path.join(folder, name)
            place = path.removeprefix(str(host.root))
            if not IGNORED_FILES.match(place) and not CHANGED_BY_BOOT.match(place):
                yield f"file {place} {describe(path)}"


def describe(path: str) -> str:
    status = os.lstat(path)
    content = ""
    if stat.S_ISLNK(status.st_mode):
        content = os.readlink(path)
    elif stat.S_ISREG(status.st_mode):
        with open(path, "rb") as file:
            content = hashlib.file_digest(file, "sha1").hexdigest()[:12]
    return f"{stat.filemode(status.st_mode)} {status.st_uid}:{status.st_gid} {content}"


def assert_unchanged(host: Host, before: set[str], others: str | None = None) -> None:
    """Compares the host with a recording. `others` matches the lines that belong to other software."""
    differences: list[str] = []

    def is_unchanged() -> bool:
        after = of(host)
        lines = [f"- {line}" for line in before - after] + [f"+ {line}" for line in after - before]
        differences[:] = [line for line in lines if not (others and re.match(others, line[2:]))]
        differences.sort(key=lambda line: line[2:])
        return not differences

    # systemd unloads units, and the kernel removes links, a moment after their last use.
    until(f"{host.name} is as before", is_unchanged, 15, lambda: "\n".join(differences[:100]), interval=2)
