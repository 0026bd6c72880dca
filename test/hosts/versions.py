"""Later versions of svcnet and of the runtime: the same programs with other checksums, or ones that fail."""

import io
import json
import tarfile
from pathlib import Path

import downloads
import runtime_bundle
from host import Host
from world import DOWNLOADS

# It reports its version, as any build does, but cannot create a container.
BROKEN_RUNC = """#!/bin/sh
case " $* " in *" create "*) echo "this runc is broken" >&2; exit 1 ;; esac
exec {working} "$@"
"""
BROKEN_MARK = "does-not-start"
# Makes the service fail while the installed binary has the mark.
FAILING_START = f"""[Service]
ExecStartPre=/bin/sh -c '! tail -c 100 /usr/local/bin/svcnet | grep -aq {BROKEN_MARK}'
"""
# Keeps a restarted kubelet waiting while its Node still has the previous status.
LATE_KUBELET = """[Service]
ExecStart=
ExecStart=/bin/sh -c 'sleep 10 && exec {command}'
"""


def variant(host: Host, program: Path, mark: str) -> str:
    """Puts a program on the host with text appended, which the loader ignores. Returns its place."""
    place = f"{DOWNLOADS}/{mark}/{program.name}"
    host.copy(program, place)
    with host.path(place).open("a") as file:
        file.write(mark)
    return place


def broken_runc(host: Host) -> str:
    working = variant(host, downloads.node_programs()["runc"], "working")
    place = f"{DOWNLOADS}/broken/runc"
    host.write(place, BROKEN_RUNC.format(working=working))
    host.path(place).chmod(0o755)
    return place


def bundle(host: Host, name: str, *replacements: str) -> str:
    """Puts a bundle on the host in which these files of the host replace the programs of the same name."""
    files = downloads.node_programs() | {Path(place).name: host.path(place) for place in replacements}
    place = f"{DOWNLOADS}/{name}.tar.gz"
    runtime_bundle.write(host.path(place), files)
    return place


def broken_etcd(host: Host, version: str) -> str:
    """Puts a program on the host that only reports this version of etcd. Returns its place."""
    place = f"{DOWNLOADS}/broken/etcd"
    host.write(place, f'#!/bin/sh\n[ "$1" = --version ] && echo "etcd Version: {version}"\n')
    host.path(place).chmod(0o755)
    return place


def etcd_bundle(host: Host, program: str) -> str:
    """Puts a bundle on the host that has only this file of the host, as an etcd of an unknown version."""
    file = host.path(program)
    programs = {"etcd": {"sha256": runtime_bundle.sha256(file), "size": file.stat().st_size}}
    manifest = json.dumps({"architecture": "amd64", "components": {"etcd": {"programs": programs}}}).encode()

    place = f"{DOWNLOADS}/etcd.tar.gz"
    with tarfile.open(host.path(place), "w:gz", compresslevel=0, format=tarfile.GNU_FORMAT) as archive:
        entry = tarfile.TarInfo("manifest.json")
        entry.size = len(manifest)
        archive.addfile(entry, io.BytesIO(manifest))
        archive.add(file, "etcd")
    return place
