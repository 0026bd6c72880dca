"""Random structural schemas, and values that mostly satisfy them."""

from copy import deepcopy
from random import Random

from ..case import Json

RULES = "x-kubernetes-validations"
PRESERVE = "x-kubernetes-preserve-unknown-fields"
LIST_TYPE = "x-kubernetes-list-type"

WORDS = ("a", "b", "ab", "red")
FORMATS = {
    "date-time": ("2001-01-01T00:00:00Z", "2001-01-01"),
    "duration": ("1h30m", "soon"),
    "ipv4": ("10.0.0.1", "10.0.0.256"),
    "cidr": ("10.0.0.0/8", "10.0.0.0"),
    "byte": ("YQ==", "!"),
    "hostname": ("a.example.com", "-a"),
    "unknown": ("a", "b"),
}
# By type: keywords that a schema may have.
KEYWORDS: dict[str, tuple[dict[str, Json], ...]] = {
    "string": (
        {"default": "a"},
        {"enum": ["a", "b", "red"]},
        {"maxLength": 2},
        {"minLength": 1},
        {"pattern": "^[abr]"},
        {"anyOf": [{"maxLength": 1}, {"pattern": "d$"}]},
        {"not": {"enum": ["b"]}},
        {RULES: [{"rule": "self == oldSelf", "message": "is immutable"}], "maxLength": 9},
        {RULES: [{"rule": "!self.startsWith('r')", "messageExpression": "'not ' + self"}], "maxLength": 9},
    ),
    "integer": (
        {"default": 1},
        {"minimum": 1},
        {"maximum": 3, "exclusiveMaximum": True},
        {"multipleOf": 1},
        {"format": "int32"},
        {RULES: [{"rule": "self >= oldSelf", "reason": "FieldValueForbidden"}]},
        {RULES: [{"rule": "6 / self > 1"}]},
        {RULES: [{"rule": "oldSelf.hasValue() || self < 3", "optionalOldSelf": True}]},
    ),
    "number": ({"default": 0.5}, {"maximum": 2.5}, {"multipleOf": 0.5}, {RULES: [{"rule": "self != 1.5"}]}),
    "boolean": ({"default": False}, {"default": True}),
    "array": ({"maxItems": 2}, {"minItems": 1}, {"default": []}, {RULES: [{"rule": "size(self) != 2"}]}),
    "object": ({"maxProperties": 2}, {"minProperties": 1}, {"x-kubernetes-map-type": "atomic"}),
}
OBJECT_RULES = (
    {"rule": "has(self.a) || !has(self.b)", "fieldPath": ".a", "reason": "FieldValueRequired"},
    {"rule": "has(self.a) || !has(oldSelf.a)", "message": "a cannot be removed"},
)
WRONG = (None, "text", 7, 1.5, True, [], {}, ["a", "a"], {"unknown": 1})


def schema(random: Random, depth: int) -> Json:
    shapes = ["string", "string", "integer", "integer", "number", "boolean", "format", "either", "any", "embedded"]
    if depth > 0:
        shapes += ["object", "object", "map", "list", "set", "keyed", "keyed"]
    result = shaped(random, random.choice(shapes), depth)

    keywords = KEYWORDS.get(result.get("type", ""), ())
    if keywords and "format" not in result:
        for keyword in random.sample(keywords, random.choice((0, 0, 1, 1, 2))):
            result |= deepcopy(keyword)
    if random.random() < 0.1:
        result["nullable"] = True
    if random.random() < 0.1:
        result["description"] = "A field."
    return result


def shaped(random: Random, shape: str, depth: int) -> Json:
    match shape:
        case "format":
            return {"type": "string", "format": random.choice(list(FORMATS))}
        case "either":
            return {"x-kubernetes-int-or-string": True}
        case "any":
            return {PRESERVE: True} | random.choice(({}, {"type": "object"}))
        case "embedded":
            return {"type": "object", "x-kubernetes-embedded-resource": True, PRESERVE: True}
        case "object":
            return structure(random, depth - 1)
        case "map":
            return {"type": "object", "additionalProperties": schema(random, depth - 1), "maxProperties": 9}
        case "list":
            return {"type": "array", "items": schema(random, 0), "maxItems": 9}
        case "set":
            return {"type": "array", "items": {"type": random.choice(("string", "integer"))}, LIST_TYPE: "set"}
        case "keyed":
            properties = {"key": {"type": "string"}, "a": schema(random, depth - 1)}
            item = {"type": "object", "required": ["key"], "properties": properties}
            keys = {LIST_TYPE: "map", "x-kubernetes-list-map-keys": ["key"]}
            return {"type": "array", "items": item, "maxItems": 9} | keys
        case _:
            return {"type": shape}


def structure(random: Random, depth: int) -> Json:
    properties = {name: schema(random, depth) for name in "abc"[: random.randint(2, 3)]}
    result: Json = {"type": "object", "properties": properties}
    if random.random() < 0.2:
        result["required"] = ["a"]
    if random.random() < 0.1:
        result[PRESERVE] = True
    if random.random() < 0.15:
        result[RULES] = [dict(random.choice(OBJECT_RULES))]
    return result


def value(random: Random, of: Json, faults: float) -> Json:
    """`faults` is the probability that a value ignores its schema."""
    if random.random() < faults:
        return deepcopy(random.choice(WRONG))
    if of.get("x-kubernetes-embedded-resource"):
        metadata = random.choice(({"name": "a"}, {"name": "a", "unknown": 1}, {"labels": {"a": "b"}}))
        return {"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": {"a": random.randint(1, 2)}}
    if of.get("x-kubernetes-int-or-string"):
        return random.choice((1, "50%"))

    match of.get("type"):
        case "string" if of.get("format") in FORMATS:
            return FORMATS[of["format"]][random.random() < 0.2]
        case "string":
            return random.choice(WORDS)
        case "integer":
            return random.choice((0, 1, 1, 2, 2, 3))
        case "number":
            return random.choice((0.5, 1, 1.5, 2.25))
        case "boolean":
            return random.random() < 0.5
        case "array":
            return [value(random, of.get("items", {}), faults) for _ in range(random.choice((0, 1, 1, 2, 3)))]
        case _:
            return fields(random, of, faults)


def fields(random: Random, of: Json, faults: float) -> Json:
    if isinstance(of.get("additionalProperties"), dict):
        return {key: value(random, of["additionalProperties"], faults) for key in "xy" if random.random() < 0.6}

    result = {}
    for name, field in of.get("properties", {}).items():
        if random.random() < (0.97 if name in of.get("required", ()) else 0.65):
            result[name] = value(random, field, faults)
    if random.random() < (0.7 if of.get(PRESERVE) else faults * 2):
        result["extra"] = deepcopy(random.choice((1, {"x": 1}, {"y": [1]})))
    return result


def nested(root: Json) -> list[Json]:
    """The schema and all schemas in it."""
    children = [*root.get("properties", {}).values(), root.get("items"), root.get("additionalProperties")]
    return [root, *(below for child in children if isinstance(child, dict) for below in nested(child))]
