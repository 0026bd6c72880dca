"""The chapters. Each module has a function `tell`, which starts with fresh hosts."""

CHAPTERS = (
    "short",
    "readme",
    "story",
    "upgrade",
    "removal",
    "interruptions",
    "bad_input",
    "bundle",
    "runtime",
    "supervision",
    "causes",
    "shutdown",
    "openrc",
    "proxy",
    "docker",
    "guides",
    "servers",
)
# These run only when they are named.
LONG_CHAPTERS = ("mishaps_one", "mishaps_agent", "mishaps_three")
# The chapters that download etcd.
WITH_ETCD = frozenset({"bundle", "causes", "guides", "openrc", "servers", "mishaps_three"})
