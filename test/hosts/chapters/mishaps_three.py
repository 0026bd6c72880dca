"""Random mishaps on three servers with managed etcd."""

from mishaps import rounds
from world import World


def tell(world: World) -> None:
    rounds.run(world, ["s1", "s2", "s3"])
