"""Random mishaps on one server with the embedded store."""

from mishaps import rounds
from world import World


def tell(world: World) -> None:
    rounds.run(world, ["s1"])
