"""The phases of a step."""

import enum
from typing import ClassVar

from mishaps.cluster import Cluster
from mishaps.diagnosis import Cause
from mishaps.node import Node
from mishaps.server import Server

MISSING_DISK = {
    "data": ("DataDirectoryMissing",),
    "volumes": ("VolumeDiskMissing",),
    "snapshots": ("DiskUnavailable", "SnapshotFailed"),
}


class Layer(enum.IntEnum):
    """What a mishap damages. Each layer needs those before it, so they are damaged backward and repaired forward."""

    DATA_DISK = enum.auto()
    HOST = enum.auto()
    OTHER_DISK = enum.auto()
    KEYS = enum.auto()
    OBJECTS = enum.auto()


class Mishap:
    """Two mishaps of a round go through each phase together, so both have happened before either is repaired."""

    KIND: ClassVar[str]
    # The relative frequency of each variant. Those that take long are rare.
    VARIANTS: ClassVar[dict[str, float]]

    def __init__(self, variant: str, cluster: Cluster, node: Node) -> None:
        # Its position in the run, which makes names unique.
        self.number = 0
        self.variant = variant
        self.cluster = cluster
        self.node = node

    def __str__(self) -> str:
        return f"{self.KIND}:{self.variant} on {self.node.name}"

    @classmethod
    def can_strike(cls, variant: str, cluster: Cluster, node: Node) -> bool:
        """The steps that replace a server's data or keys do not join agents again."""
        return not cluster.agents

    @classmethod
    def has_cause(cls, variant: str, cluster: Cluster) -> bool:
        """Whether the step is always scored, whatever happens beside it."""
        return False

    @property
    def server(self) -> Server:
        assert isinstance(self.node, Server)
        return self.node

    def layer(self) -> Layer:
        return Layer.HOST

    def needs(self) -> set[object]:
        """What the other mishap of the round must not need too."""
        return set()

    def loses_power(self) -> list[Server]:
        return [self.server]

    def prepare(self, is_due: bool) -> None:
        """Called before this round and a few earlier ones, while everything works."""

    def prepare_while_off(self) -> None:
        """Called in those earlier rounds in which the server is off, but not damaged."""

    def begin(self) -> None:
        """Called before the power fails."""

    def while_off(self) -> None:
        """Called before the power returns."""

    def cause_while_off(self) -> Cause | None:
        """What `status` on another host must name before the power returns."""
        return None

    def cause(self) -> Cause | None:
        """What `status` must name before the recovery. The layers below have been repaired."""
        return None

    def facts(self) -> list[Cause]:
        """What `status` may name while the other mishap of the round is scored."""
        cause = self.cause()
        return [cause] if cause else []

    def failure_seen_by_peer(self) -> Cause | None:
        if not self.cluster.has_etcd:
            return None
        return Cause(self.node, ("NodeNotReady", "AgentDown"), witness=self.cluster.peer(self.server))

    def loss_of(self, drive: str) -> Cause:
        return Cause(self.node, MISSING_DISK[drive])

    def recover(self) -> None:
        """Does what the manual or a message of svcnet says."""

    def remaining_cause(self) -> Cause | None:
        """What `status` must name after all recoveries, until the volumes are attached again."""
        return None
