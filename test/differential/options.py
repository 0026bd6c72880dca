"""The command line. It needs only the standard library, so that `run --help` installs and builds nothing."""

import argparse

# In this order. The controllers, which start with `endpoints`, would change the objects of the parts before it.
# The proxies come last because they refuse what the other parts need.
PARTS = (
    *("api", "apply", "authorization", "custom", "cel", "rules", "admission", "webhooks"),
    *("scheduler", "endpoints", "workloads", "nodes", "loadbalancer", "dns", "entries", "proxy", "policy"),
)
# The parts of `test/run`, with their seconds. The lab tests contain much of `policy`, and `workloads` needs minutes.
SHORT_SECONDS = {
    "api": 10,
    "apply": 10,
    "authorization": 6,
    "custom": 18,
    "cel": 4,
    "rules": 3,
    "admission": 4,
    "webhooks": 3,
    "scheduler": 20,
    "endpoints": 10,
    "nodes": 40,
    "loadbalancer": 10,
    "dns": 10,
    "entries": 6,
    "proxy": 10,
}
# The cases that these parts play in a short run, so that the result does not depend on the machine's speed.
SHORT_CASES = {
    "api": range(800),
    "custom": range(5),
    "cel": range(6),
    "rules": range(3),
    "admission": (2, 3, 13, 16),
    "webhooks": range(5),
    "scheduler": (7, 8),
    "nodes": range(4),
}


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="test/differential/run",
        description="Gives the same random input to svcnet and to Kubernetes' programs, and prints the differences.",
    )
    words = f"10 minutes unless given; parts: {', '.join(PARTS)}"
    parser.add_argument("words", nargs="*", metavar="MINUTES | PART", help=words)
    parser.add_argument("--seed", type=int, help="repeat the run with this seed")
    parser.add_argument("--case", type=int, help="only this case of the seed")
    parser.add_argument("--short", action="store_true", help="always the same input, for about two minutes")
    parser.add_argument("--intended", action="store_true", help="also print what each row of intended.toml excused")
    parser.add_argument("--install", action="store_true", help="only install Kubernetes' programs")
    given = parser.parse_intermixed_args()

    given.minutes = 10.0
    given.parts = [word for word in given.words if word in PARTS]
    for word in given.words:
        if word not in PARTS:
            try:
                given.minutes = float(word)
            except ValueError:
                parser.error(f"{word} is neither a number of minutes nor one of {', '.join(PARTS)}")

    if given.short:
        if set(given.parts) - SHORT_SECONDS.keys():
            parser.error(f"--short has only these parts: {', '.join(SHORT_SECONDS)}")
        given.seed = 1
        given.parts = given.parts or list(SHORT_SECONDS)
    if given.case is not None and (given.seed is None or len(given.parts) != 1):
        parser.error("--case needs --seed and one part")
    return given


if __name__ == "__main__":
    parse()
