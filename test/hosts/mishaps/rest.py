"""Checks that no object or file is rewritten in a loop."""

import json
import re
import time
from datetime import UTC, datetime, timedelta

from mishaps.api import Api, Object, wait_until
from mishaps.node import Node

# Most timers of svcnet and the kubelet have up to 10 seconds, and the slow ones a minute.
SHORT_SECONDS = 11
LONG_SECONDS = 65
FOLDERS = "/etc /opt /run/svcnet* /var/lib/svcnet* /var/lib/kubelet"
# etcd stores the renewals of Leases, so its objects are compared instead of its files.
HEARTBEAT_FILES = re.compile(r".*/etcd/data/member/(wal/.*|snap/db)")
# Events expire after an hour.
OLD_EVENT_AGE = timedelta(minutes=45)


def wait(api: Api, nodes: list[Node], window_seconds: float) -> None:
    """Waits until each object, file and folder has stayed unchanged for a whole window."""
    delete_old_events(api)
    paths = collections(api)

    def observe() -> dict[str, str]:
        found = objects(api, paths)
        for node in nodes:
            found |= files(node)
        return found

    before = observe()
    restless = set(before)

    def is_at_rest() -> bool:
        nonlocal before, restless
        time.sleep(window_seconds)
        after = observe()
        restless = {name for name in restless if before.get(name) != after.get(name)}
        before = after
        if restless:
            raise RuntimeError(f"these have changed in every {window_seconds} s: {', '.join(sorted(restless))}")
        return True

    wait_until("the cluster comes to rest", is_at_rest, interval=0)


def delete_old_events(api: Api) -> None:
    """Otherwise their expiry would change the store in every window."""
    for event in api.get("/api/v1/events")["items"]:
        metadata, series = event["metadata"], event.get("series") or {}
        last_seen = series.get("lastObservedTime") or event.get("lastTimestamp") or metadata["creationTimestamp"]
        if datetime.now(UTC) - datetime.fromisoformat(last_seen) > OLD_EVENT_AGE:
            api.delete(f"/api/v1/namespaces/{metadata['namespace']}/events/{metadata['name']}")


def collections(api: Api) -> list[str]:
    groups = [f"/apis/{group['preferredVersion']['groupVersion']}" for group in api.get("/apis")["groups"]]
    return [
        f"{group}/{resource['name']}"
        for group in ("/api/v1", *groups)
        for resource in api.get(group)["resources"]
        if "watch" in resource["verbs"]
    ]


def objects(api: Api, paths: list[str]) -> dict[str, str]:
    """The version of each object. That of a collection shows loops that create and delete objects."""
    found = {}
    for path in paths:
        is_lease = path.endswith("/leases")
        items = api.get(path)["items"] if is_lease else api.metadata(path)
        found[path] = " ".join(item["metadata"]["uid"] for item in items)
        for item in items:
            metadata = item["metadata"]
            name = f"{path} {metadata.get('namespace', '')}/{metadata['name']}"
            found[name] = without_renewal(item) if is_lease else metadata["resourceVersion"]
    return found


def without_renewal(lease: Object) -> str:
    metadata = lease["metadata"] | {"resourceVersion": None, "managedFields": None}
    return json.dumps([metadata, lease["spec"] | {"renewTime": None}], sort_keys=True)


def files(node: Node) -> dict[str, str]:
    """The inode and modification time of each file and folder."""
    listing = node.run(
        f"shopt -s nullglob; find {FOLDERS} {node.data_directory} -xdev -ignore_readdir_race "
        r"-type f,d,l -printf '%i:%T@ %p\n'"
    )
    entries = (line.split(" ", 1) for line in listing.splitlines())
    return {f"{node.name}:{path}": version for version, path in entries if not HEARTBEAT_FILES.fullmatch(path)}
