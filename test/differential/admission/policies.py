"""Random ValidatingAdmissionPolicies and their bindings."""

from random import Random

from ..case import Json
from ..cel.expressions import Generator, Scope
from . import criteria
from .subjects import GROUP

CONFIG_MAP = {"apiVersion": "v1", "kind": "ConfigMap"}
PARAMETERS: Scope = {
    "string": ["string(params.data.a)", "string(params.metadata.name)"],
    "int": ["int(params.data.n)"],
    "bool": ["(params == null)"],
}
NAMESPACE: Scope = {
    "string": ["namespaceObject.metadata.name", "namespaceObject.metadata.labels.env", "namespaceObject.status.phase"],
    "bool": ["(namespaceObject == null)"],
}
REFERENCES: tuple[Json, ...] = (
    *({"name": name} for name in ("limit-1", "limit-2", "missing")),
    *({"name": name, "namespace": "admission-a"} for name in ("limit-1", "limit-2")),
    *({"selector": {"matchLabels": labels}} for labels in ({"set": "one"}, {"all": "x"}, {"set": "none"})),
    {"selector": {"matchLabels": {"all": "x"}}, "namespace": "admission-a"},
)
ACTIONS = (["Warn"], ["Warn"], ["Warn"], ["Warn", "Audit"], ["Deny"], ["Deny", "Audit"], ["Audit"])
REASONS = ("Forbidden", "Invalid", "RequestEntityTooLarge")
POLICY_MISTAKES: tuple[Json, ...] = (
    *({"failurePolicy": "Retry"}, {"validations": []}, {"paramKind": {"kind": "ConfigMap"}}),
    {"validations": [{"expression": "1", "message": "a\nb", "reason": "Gone"}]},
    {"validations": [{"expression": "true", "messageExpression": "authorizer.path('/').check('get').reason()"}]},
    {"variables": [{"name": "a-b", "expression": "variables.later"}, {"name": "later", "expression": ""}]},
    {"auditAnnotations": [{"key": "a/b", "valueExpression": "1"}]},
    {"matchConditions": [{"name": "a", "expression": "true"}, {"name": "a", "expression": "'a'"}]},
)
BINDING_MISTAKES: tuple[Json, ...] = (
    *({"validationActions": actions} for actions in ([], ["Deny", "Warn"], ["Warn", "Warn"], ["Log"])),
    *({"policyName": ""}, {"policyName": "missing"}, {"paramRef": {"name": "a"}}),
    {"paramRef": {"name": "a", "selector": {}, "parameterNotFoundAction": "Allow"}},
)


def policy(random: Random) -> Json:
    constraints = criteria.selectors(random) | {"resourceRules": criteria.rules(random, names=True)}
    if random.random() < 0.15:
        constraints["excludeResourceRules"] = [criteria.rule(random, names=True)]
    spec: Json = {"matchConstraints": constraints}
    if random.random() < 0.6:
        spec["failurePolicy"] = random.choice(("Fail", "Ignore"))

    scope = criteria.REQUEST
    if random.random() < 0.4:
        spec["paramKind"] = random.choice((*[CONFIG_MAP] * 9, {"apiVersion": f"{GROUP}/v1", "kind": "Missing"}))
        scope = criteria.extended(scope, PARAMETERS, PARAMETERS)
    spec["matchConditions"] = criteria.match_conditions(random, scope)

    scope = criteria.extended(scope, NAMESPACE)
    spec["variables"] = []
    for index in range(random.choice((0, 0, 1, 2))):
        kind = random.choice(("string", "int", "bool", "strings"))
        spec["variables"].append({"name": f"v{index}", "expression": Generator(random, scope).expression(kind, 1)})
        scope = criteria.extended(scope, {kind: [f"variables.v{index}"] * 4})

    spec["validations"] = [validation(random, scope) for _ in range(random.randint(1, 3))]
    if random.random() < 0.15:
        spec["auditAnnotations"] = [{"key": "note", "valueExpression": Generator(random, scope).message()}]
    spec = {key: value for key, value in spec.items() if value}
    if random.random() < 0.05:
        spec |= random.choice(POLICY_MISTAKES)
    return spec


def validation(random: Random, scope: Scope) -> Json:
    generator = Generator(random, criteria.extended(scope, {"bool": criteria.AUTHORIZER}), mistakes=0.005)
    result = {"expression": generator.condition() if random.random() < 0.8 else "false"}
    if random.random() < 0.4:
        result["message"] = random.choice(("is wrong", " padded "))
    if random.random() < 0.6:
        # A message cannot use the authorizer.
        generator = Generator(random, scope)
        result["messageExpression"] = generator.message() if random.random() < 0.8 else generator.leaf("string", {})
    if random.random() < 0.3:
        result["reason"] = random.choice(REASONS)
    return result


def binding(random: Random, name: str, policy: Json) -> Json:
    spec: Json = {"policyName": name, "validationActions": random.choice(ACTIONS)}
    if random.random() < (0.9 if "paramKind" in policy else 0.05):
        action = random.choice(("Allow", "Allow", "Deny"))
        spec["paramRef"] = random.choice(REFERENCES) | {"parameterNotFoundAction": action}
    if random.random() < 0.3:
        spec["matchResources"] = criteria.selectors(random)
        if random.random() < 0.5:
            key = random.choice(("resourceRules", "excludeResourceRules"))
            spec["matchResources"][key] = criteria.rules(random, names=True)
    if random.random() < 0.05:
        spec |= random.choice(BINDING_MISTAKES)
    return spec
