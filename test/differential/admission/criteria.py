"""Which requests a random policy, binding or webhook selects, and what its expressions can read."""

from random import Random

from ..case import Json
from ..cel.expressions import Generator, Scope
from .subjects import GROUP, SCOPE_LABEL

IN_SCOPE = {"key": SCOPE_LABEL, "operator": "Exists"}
# API groups, with resources in them.
TARGETS = (
    (["*"], ["*"]),
    (["*"], ["*/*"]),
    (["*"], ["*/*"]),
    (["*"], ["*/scale", "configmaps"]),
    ([""], ["configmaps", "namespaces"]),
    (["", "networking.k8s.io"], ["*"]),
    (["apps"], ["deployments", "deployments/status"]),
    (["apps", GROUP], ["deployments/*", "widgets/*"]),
    ([GROUP], ["widgets", "widgets/scale", "widgets/status"]),
)
OPERATIONS = (["*"], ["*"], ["*"], ["CREATE"], ["UPDATE"], ["CREATE", "UPDATE"], ["DELETE", "CONNECT"])
INVALID_RULES: tuple[Json, ...] = (
    *({"operations": operations} for operations in ([], ["*", "CREATE"], ["PATCH"])),
    *({"resources": resources} for resources in ([], ["*", "pods"], ["*/*", "a/b"], ["a/*", "a/b"], [""])),
    *({"apiGroups": ["*", "apps"]}, {"apiVersions": [""]}, {"apiVersions": []}, {"scope": "Global"}),
)

# Both servers give these the same values. Many are missing in some requests, which is an error.
REQUEST: Scope = {
    "string": [
        *("request.operation", "request.name", "request.namespace", "request.subResource", "request.userInfo.username"),
        *("request.kind.kind", "request.kind.version", "request.requestKind.version", "request.resource.resource"),
        *("request.resource.group", "request.requestResource.version", "request.requestSubResource"),
        *("string(request.options.kind)", "string(object.metadata.name)", "string(object.apiVersion)"),
        *("string(oldObject.kind)", "string(object.data.a)", "string(object.metadata.labels.app)"),
    ],
    "strings": ["request.userInfo.groups"],
    "int": ["int(object.spec.replicas)", "int(oldObject.spec.replicas)"],
    "dyn": ["object.spec.replicas", "object.data", "object.metadata.labels", "oldObject.metadata.labels"],
    "bool": [
        *("request.dryRun", "(object == null)", "(oldObject == null)", "has(object.spec)", "has(request.namespace)"),
        "(object.?metadata.?labels.?tier.orValue('') == 'x')",
    ],
}
AUTHORIZER = [
    "authorizer.requestResource.check('update').allowed()",
    "authorizer.group('').resource('secrets').namespace('admission-a').check('get').allowed()",
    "authorizer.group('apps').resource('deployments').subresource('scale').name('a').check('patch').allowed()",
    "authorizer.path('/healthz').check('get').allowed()",
    "authorizer.serviceAccount('default', 'a').group('').resource('configmaps').check('list').allowed()",
]


def extended(*scopes: Scope) -> Scope:
    result: Scope = {}
    for scope in scopes:
        for kind, sources in scope.items():
            result[kind] = [*result.get(kind, ()), *sources]
    return result


def rules(random: Random, *, names: bool = False) -> list[Json]:
    return [rule(random, names) for _ in range(random.choice((1, 1, 2)))]


def rule(random: Random, names: bool) -> Json:
    groups, resources = random.choice(TARGETS)
    versions = random.choice((["*"], ["*"], ["v1"], ["v2"] if GROUP in groups else ["v1", "v2"]))
    result = {"apiGroups": groups, "apiVersions": versions, "resources": resources}
    result["operations"] = random.choice(OPERATIONS)
    if random.random() < 0.2:
        result["scope"] = random.choice(("*", "Cluster", "Namespaced"))
    if names and random.random() < 0.15:
        result["resourceNames"] = ["subject-1", "subject-new"]
    if random.random() < 0.02:
        result |= random.choice(INVALID_RULES)
    return result


def selectors(random: Random) -> Json:
    result: Json = {"namespaceSelector": {"matchExpressions": [IN_SCOPE]}}
    if random.random() < 0.25:
        result["namespaceSelector"]["matchExpressions"].append(requirement(random, "env"))
    if random.random() < 0.15:
        result["objectSelector"] = {"matchExpressions": [requirement(random, "app")]}
    elif random.random() < 0.15:
        result["objectSelector"] = {"matchLabels": random.choice(({"app": "a"}, {"tier": "x"}, {"mutated": "yes"}))}
    if random.random() < 0.4:
        result["matchPolicy"] = random.choice(("Exact", "Equivalent"))
    return result


def is_scoped(criteria: Json) -> bool:
    """Shrinking can remove this selector. The criteria would then also intercept the requests of the test itself."""
    return IN_SCOPE in criteria.get("namespaceSelector", {}).get("matchExpressions", [])


def requirement(random: Random, key: str) -> Json:
    operator = random.choice(("In", "NotIn", "Exists", "DoesNotExist"))
    if operator in ("In", "NotIn"):
        return {"key": key, "operator": operator, "values": [random.choice("ab")]}
    return {"key": random.choice((key, "tier")), "operator": operator}


def match_conditions(random: Random, scope: Scope) -> list[Json]:
    generator = Generator(random, extended(scope, {"bool": AUTHORIZER}), mistakes=0.005)
    count = random.choice((0, 0, 0, 1, 1, 2))
    return [{"name": f"condition-{index}", "expression": generator.condition()} for index in range(count)]
