"""Random webhooks of mutating and validating configurations."""

from random import Random

from ..case import Json
from . import criteria, server

URL = f"https://{server.ADDRESS}:{server.PORT}"
RARE = (*server.RESPONSES, *server.PATCHES, *server.EXTRA_OPERATIONS, *server.FAULTS)
# Each makes the configuration invalid.
MISTAKES: tuple[Json, ...] = (
    *({"name": "short"}, {"sideEffects": "Some"}, {"sideEffects": None}, {"failurePolicy": "Retry"}),
    *({"timeoutSeconds": 0}, {"timeoutSeconds": 31}, {"matchPolicy": "Similar"}, {"clientConfig": {}}),
    *({"admissionReviewVersions": versions} for versions in ([], ["v3"], ["v1", "v1"])),
    {"clientConfig": {"url": f"http://user@{server.ADDRESS}:{server.PORT}/?a#b"}},
    {"objectSelector": {"matchExpressions": [{"key": "a", "operator": "In"}]}},
    {"matchConditions": [{"name": "a", "expression": "params.a == namespaceObject.a"}]},
)


def webhook(random: Random, name: str, is_mutating: bool) -> Json:
    usual = (*server.MUTATIONS, "append", "allow") if is_mutating else ("allow", "warn-name")
    behaviour = random.choice(usual if random.random() < 0.75 else RARE)
    url = f"{URL}/{name}/{behaviour}" if random.random() < 0.97 else f"https://{server.ADDRESS}:{server.CLOSED_PORT}"
    result = criteria.selectors(random) | {
        "name": f"{name}.example.com",
        "clientConfig": {"url": url},
        "rules": criteria.rules(random),
        "sideEffects": random.choice(("None", "NoneOnDryRun")),
        "admissionReviewVersions": random.choice((["v1"], ["v1"], ["v1beta1", "v1"], ["v3", "v1"])),
    }
    if conditions := criteria.match_conditions(random, criteria.REQUEST):
        result["matchConditions"] = conditions
    if random.random() < 0.7:
        result["failurePolicy"] = random.choice(("Fail", "Ignore", "Ignore"))
    if is_mutating and random.random() < 0.7:
        result["reinvocationPolicy"] = random.choice(("IfNeeded", "IfNeeded", "Never"))
    if random.random() < 0.03:
        result |= random.choice(MISTAKES)
    return result
