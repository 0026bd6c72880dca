"""The hosts, and the model of the objects that their store must have."""

import base64
import json
import os
import re
import time
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial

import actions
from world import World

from mishaps.api import Object, eventually, wait_until
from mishaps.application import NAMESPACE, OBJECTS
from mishaps.ledger import Ledger
from mishaps.node import Node
from mishaps.server import Server
from mishaps.website import Website

API_ADDRESS = "192.168.1.10"
# Long enough for the first retries of a file that was not applied.
MANIFEST_RETRY_SECONDS = 5
# The end of the warning about a manifest that may be outdated.
HELD_BACK = "an edit applies this version"
EDIT = "# Edited, as the warning asks.\n"
SNAPSHOT_FLAGS = "--snapshot-schedule '@every 10s' --snapshot-retention 2"


@dataclass(frozen=True)
class Moment:
    """What a copy must contain that is begun now."""

    era: int
    secrets: frozenset[int]
    edition: int
    pages: dict[str, str]
    # By the name of the server.
    records: dict[str, frozenset[int]]
    bindings: dict[str, int]


class Cluster:
    def __init__(self, world: World, names: list[str], agents: Sequence[str]) -> None:
        self.servers = [Server(world, name) for name in names]
        self.agents = [Node(world, name) for name in agents]
        self.nodes: list[Node] = [*self.servers, *self.agents]
        self.has_etcd = len(names) > 1
        self.api = self.servers[0].api
        self.website = Website(self.api, self.nodes)
        # Grows when a name, a path or the cluster itself changes. The administrator then replaces older copies.
        self.era = 0
        self.uid = ""
        self.secrets = Ledger("Secrets")
        self.manifest = ""
        # How often a data directory was replaced by a copy.
        self.returns = 0
        # The number of the manifest's last edit, and the UIDs of the ConfigMaps that it lists.
        self.edition = 0
        self.pages: dict[str, str] = {}

    # The administrator's commands

    def install(self) -> None:
        for server in self.servers:
            server.install(self.original_command(server))
        for agent in self.agents:
            agent.install(actions.line_to_paste(self.servers[0].host))
        self.set_up(edition=0)
        for server in self.servers:
            server.application.create_claim(server.node)
            server.application.deploy()

    def set_up(self, edition: int) -> None:
        uid = self.api.get("/api/v1/namespaces/kube-system")["metadata"]["uid"]
        assert uid != self.uid, "the erased cluster is back"
        self.uid = uid
        self.edit_manifest(edition, has_namespace=True)
        self.website.deploy()

    def original_command(self, server: Server) -> str:
        if server is not self.servers[0]:
            return self.join_command(server)

        volumes = f"--default-local-storage-path {server.volumes.directory}"
        etcd = f"--cluster-init --api-address {API_ADDRESS}" if self.has_etcd else ""
        return f"{actions.INSTALL} {server.own_flags()} {volumes} {SNAPSHOT_FLAGS} {etcd}"

    def join_command(self, server: Server) -> str:
        line = eventually("a server prints its token", lambda: actions.line_to_paste(self.peer(server).host, "server"))
        return f"{line} {server.own_flags()}"

    def peer(self, server: Server) -> Server:
        return next(other for other in self.servers if other is not server)

    def remove_member(self, server: Server) -> None:
        peer = self.peer(server)
        peer.wait()

        def is_removed() -> bool:
            for member in members(peer):
                if member["address"] == server.host.address:
                    peer.run(f"svcnet etcd remove {member['name']}")
            return True

        wait_until(f"the member of {server.name} is removed", is_removed, interval=1)

    def run_while_stopped(self, chosen: Server, script: str) -> None:
        for server in self.servers:
            server.wait()
        for server in self.servers:
            server.run("systemctl stop svcnet-server")
        chosen.run(script)
        for server in self.servers:
            server.run("systemctl start svcnet-server")

    def edit_manifest(self, edition: int, has_namespace: bool) -> None:
        """Adds a page to the file on every server, and removes all others but the previous one."""
        self.pages = dict(list(self.pages.items())[-1:])
        page = f"page-{edition}"
        objects: list[Object] = [{"kind": "Namespace", "metadata": {"name": NAMESPACE}}] if has_namespace else []
        for name in (*self.pages, page, "index"):
            metadata = {"name": name, "namespace": "default"}
            objects.append({"kind": "ConfigMap", "metadata": metadata, "data": {"edition": str(edition)}})

        is_lost = self.has_etcd and self.manifest and not any(server.manifest.exists() for server in self.servers)
        self.manifest = "".join(f"---\n{json.dumps({'apiVersion': 'v1', **item})}\n" for item in objects)
        if is_lost:
            self.add_lost_manifest(page)
        for server in self.servers:
            self.copy_manifest(server)

        def page_uid() -> str | None:
            found = self.config_maps()
            return found[page]["metadata"]["uid"] if page in found and edition_in(found) == edition else None

        self.pages[page] = eventually(f"edition {edition} of the manifest is applied", page_uid)
        self.edition = edition

    def add_lost_manifest(self, page: str) -> None:
        """Every server has lost the file, but the cluster has its record. A new version must wait for an edit."""
        for server in self.servers:
            self.copy_manifest(server)

        def is_held_back(server: Server) -> bool:
            lines = server.host.attempt("svcnet status").stdout.splitlines()
            return any(f"{server.node}: " in line and HELD_BACK in line for line in lines)

        def all_hold_back() -> bool:
            assert page not in self.config_maps(), f"{page} was applied without an edit"
            return all(map(is_held_back, self.servers))

        wait_until("each server holds back the new manifest", all_hold_back, interval=2)
        # A server's folder counts as current after the first refusal, so a retry might apply the file.
        time.sleep(MANIFEST_RETRY_SECONDS)
        wait_until("each server still holds back the new manifest", all_hold_back, interval=2)
        self.manifest += EDIT

    def copy_manifest(self, server: Server) -> None:
        draft = server.manifest.with_name(".draft.yaml")
        with draft.open("w") as file:
            file.write(self.manifest)
            file.flush()
            os.fsync(file)
        draft.replace(server.manifest)

    def config_maps(self) -> dict[str, Object]:
        return self.api.items("/api/v1/namespaces/default/configmaps")

    def write_secret(self) -> None:
        number = self.secrets.next_number()
        self.servers[number % len(self.servers)].api.create(f"{OBJECTS}/secrets", secret(number))
        self.secrets.acknowledge(number)

    def offer_secret(self) -> None:
        """The store may refuse it, but must keep it otherwise."""
        number = self.secrets.next_number()
        if self.servers[number % len(self.servers)].api.try_create(f"{OBJECTS}/secrets", secret(number)):
            self.secrets.acknowledge(number)

    # The model. Nothing but these methods excuses a loss.

    def now(self) -> Moment:
        records = {server.name: server.application.ledger.owed() for server in self.servers}
        bindings = {server.name: server.application.binding for server in self.servers}
        return Moment(self.era, self.secrets.owed(), self.edition, dict(self.pages), records, bindings)

    def volumes_return_to(self, moment: Moment, server: Server) -> None:
        server.application.ledger.roll_back(moment.records[server.name])
        server.application.is_detached |= server.application.binding != moment.bindings[server.name]

    def data_returns_to(self, moment: Moment) -> None:
        """One server's data directory was replaced by a copy. With three servers, that loses nothing."""
        self.returns += 1
        if not self.has_etcd:
            self.store_returns_to(moment)

    def store_returns_to(self, moment: Moment) -> None:
        self.secrets.roll_back(moment.secrets)
        # Either version of the manifest may be in effect.
        self.edition = min(self.edition, moment.edition)
        self.pages = {name: uid for name, uid in self.pages.items() if moment.pages.get(name) == uid}
        for server in self.servers:
            server.application.is_detached |= server.application.binding != moment.bindings[server.name]

    def store_is_erased(self) -> None:
        self.era += 1
        self.secrets.roll_back(frozenset())
        self.pages = {}
        for server in self.servers:
            server.application.is_detached = True
            # They are all that is left of the cluster, so its successor must keep them.
            for snapshot in server.snapshots.path.glob("scheduled-*.snapshot"):
                server.snapshots.user_files.add(snapshot)

    # Checks

    def check(self) -> None:
        """Waits until everything works, and compares it with the model."""
        for server in self.servers:
            server.wait()
            self.check_objects(server)
        for server in self.servers:
            if server.application.is_detached:
                server.reattach_volume()
        for server in self.servers:
            server.application.check()
            server.check_disks()
            server.sync_images()
        if self.has_etcd:
            wait_until("all members are healthy", lambda: self.has_all_members(self.servers[0]))

    def check_service(self) -> None:
        """Waits until the cluster knows the hosts' addresses, starts pods on each, and serves clients."""
        for node in self.nodes:
            wait_until(f"the Node {node.node} has {node.host.address}", partial(self._has_address, node))
            # A kubelet asks the API whether to answer, so this tests both directions.
            assert self.api.get(f"/api/v1/nodes/{node.node}/proxy/configz")
        wait_until("the Service `kubernetes` has the servers' addresses", self._has_endpoints)
        for server in self.servers:
            server.host.until("kubectl get --request-timeout 5s --raw /readyz")
        self.website.check()

    def _has_address(self, node: Node) -> bool:
        addresses = self.api.get(f"/api/v1/nodes/{node.node}").get("status", {}).get("addresses", [])
        return [found["address"] for found in addresses if found["type"] == "InternalIP"] == [node.host.address]

    def _has_endpoints(self) -> bool:
        found = self.api.get("/apis/discovery.k8s.io/v1/namespaces/default/endpointslices/kubernetes")
        addresses = {endpoint["addresses"][0] for endpoint in found.get("endpoints") or []}
        return addresses == {server.host.address for server in self.servers}

    def check_objects(self, server: Server) -> None:
        secrets = server.api.items(f"{OBJECTS}/secrets").values()
        numbers = {int(base64.b64decode(found["data"]["number"])) for found in secrets}
        self.secrets.check(self.secrets.owed(), numbers, f"in the API of {server.name}")

        namespaces = server.api.items("/api/v1/namespaces")
        assert namespaces["kube-system"]["metadata"]["uid"] == self.uid, f"LOST: {server.name} serves another cluster"
        assert namespaces[NAMESPACE]["status"]["phase"] == "Active", f"LOST: the Namespace {NAMESPACE} was deleted"

        found = server.api.items("/api/v1/namespaces/default/configmaps")
        assert edition_in(found) >= self.edition, f"LOST: edition {edition_in(found)} has replaced {self.edition}"
        for name, uid in self.pages.items():
            assert name in found and found[name]["metadata"]["uid"] == uid, f"LOST: the ConfigMap {name} was deleted"

    def has_all_members(self, witness: Server) -> bool:
        found = members(witness)
        voters = [member for member in found if member["state"] == "healthy" and member["role"] != "learner"]
        if not len(found) == len(voters) == len(self.servers):
            raise RuntimeError(f"the members are {found}")
        return True


def secret(number: int) -> Object:
    return {"metadata": {"name": f"record-{number}"}, "stringData": {"number": str(number)}}


def members(server: Server) -> list[Object]:
    return list(server.api.get("/svcnet/v1/etcd")["members"])


def edition_in(config_maps: dict[str, Object]) -> int:
    return int(config_maps["index"]["data"]["edition"]) if "index" in config_maps else -1


def edition_of(manifest: str) -> int:
    found = re.search(r'"edition": "(\d+)"', manifest)
    return int(found[1]) if found else -1
