"""Random mishaps on one server and an agent."""

from mishaps import rounds
from world import World


def tell(world: World) -> None:
    rounds.run(world, ["s1"], agents=["two"])
