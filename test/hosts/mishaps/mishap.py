"""The phases of a step."""

import enum
from typing import ClassVar

from mishaps.cluster import Cluster
from mishaps.server import Server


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

    def __init__(self, variant: str, cluster: Cluster, server: Server) -> None:
        # Its position in the run, which makes names unique.
        self.number = 0
        self.variant = variant
        self.cluster = cluster
        self.server = server

    def __str__(self) -> str:
        return f"{self.KIND}:{self.variant} on {self.server.name}"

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

    def recover(self) -> None:
        """Does what the manual or a message of svcnet says."""
