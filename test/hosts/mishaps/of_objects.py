"""A key is rotated, a manifest is edited, or a claim is deleted."""

from typing import ClassVar

from mishaps.api import wait_until
from mishaps.diagnosis import named_causes
from mishaps.mishap import Layer, Mishap
from mishaps.server import Server


class OfObjects(Mishap):
    def layer(self) -> Layer:
        return Layer.OBJECTS

    def needs(self) -> set[object]:
        return {type(self)}

    def loses_power(self) -> list[Server]:
        return []


class Key(OfObjects):
    KIND = "key"
    VARIANTS: ClassVar = {"encryption": 6, "token": 4, "ca": 1}

    def layer(self) -> Layer:
        return Layer.HOST if self.variant == "ca" else Layer.KEYS

    def begin(self) -> None:
        if self.variant == "token":
            self.server.run("svcnet token revoke server")
        elif self.variant == "encryption":
            line = f"step{self.number} $(head -c 32 /dev/urandom | base64)"
            self.edit_keys(f'sed -i "1i {line}"')
            self.server.run("systemctl restart svcnet-server")
            self.server.wait()
        else:
            self.cluster.era += 1
            self.cluster.run_while_stopped(self.server, "svcnet store new-ca --force")

    def recover(self) -> None:
        if self.variant == "ca":
            for server in self.cluster.servers:
                server.wait()
            if self.cluster.has_etcd:
                self.server.run("svcnet token revoke server")
            for server in self.cluster.servers:
                server.wait_for_kubelet()
            # The key for heartbeats is derived from the CA's. The servers drop each other's until all have fetched it, and
            # report that for another 30 seconds. The round's other step is scored next.
            wait_until("no server reports dropped heartbeats", self.are_heartbeats_accepted, interval=2)
        if self.variant != "encryption":
            return

        self.server.wait()
        if not self.cluster.has_etcd:
            for name in self.active_keys()[1:]:
                self.edit_keys(f"sed -i '/^{name} /d'")
        wait_until("the old key is retired", lambda: len(self.active_keys()) == 1)

    def are_heartbeats_accepted(self) -> bool:
        findings = (finding for server in self.cluster.servers for finding in named_causes(self.cluster, server))
        return not any("lack a valid signature" in finding["text"] for finding in findings)

    def edit_keys(self, editor: str) -> None:
        self.server.run(f"cd {self.server.data.directory} && {editor} encryption.key && sync encryption.key .")

    def active_keys(self) -> list[str]:
        lines = (self.server.data.path / "encryption.key").read_text().splitlines()
        return [line.split()[0] for line in lines if line and not line.startswith("#")]


class Manifest(OfObjects):
    """`namespace` also removes the applications' Namespace from the file. The deletions fall into later steps."""

    KIND = "manifest"
    VARIANTS: ClassVar = {"page": 8, "namespace": 6}

    def begin(self) -> None:
        self.cluster.edit_manifest(self.number, has_namespace=self.variant == "page")


class Claim(OfObjects):
    """The check after the round brings the volume back: once it is in the `trash`, or as soon as it is `released`."""

    KIND = "claim"
    VARIANTS: ClassVar = {"trash": 5, "released": 8}

    def needs(self) -> set[object]:
        return {self.server.application}

    def begin(self) -> None:
        application = self.server.application
        application.set_reclaim_policy("Delete")
        application.delete_claim()
        if self.variant == "trash":
            application.awaits_trash = True
            wait_until("the claim is deleted", lambda: not self.server.api.get(application.claim))
