"""The `spec` of random definitions, without its group, and mistakes to make in it."""

from copy import deepcopy
from random import Random

from ..case import Json
from . import schemas
from .schemas import LIST_TYPE, PRESERVE, RULES

PLURAL = "widgets"
KIND = "Widget"
VERSIONS = ("v1", "v2beta1", "v1alpha1")

SCALE = {"specReplicasPath": ".spec.replicas", "statusReplicasPath": ".status.replicas"}
COLUMN_PATHS = (
    *(".spec.a", ".spec.b", ".spec.replicas", ".spec.color", ".spec", ".status.a", ".spec.a.*.none", ".spec['b']"),
    *(".spec.a[0]", ".spec.b[-1]", ".spec.a[*].key", ".spec.b[1:]", ".spec.a[1,0]", ".spec..key.none", ".spec.a["),
    *('.spec.a[?(@.key=="a")].a', ".spec.b[?(@.key != 'a')].key", ".spec.a[?(@ > 1)]", ".spec.b[?(@.a)].key"),
    r".metadata.labels.example\.com/p",
)
SERVICE = {"namespace": "default", "name": "converter"}


def webhook(config: Json, versions: tuple[str, ...] = ("v1",)) -> Json:
    hook = {"clientConfig": config, "conversionReviewVersions": list(versions)}
    return {"conversion": {"strategy": "Webhook", "webhook": hook}}


# Changes to `spec`, its names, a version and a schema. Most are invalid. Definitions with them are only sent as dry
# runs, so no webhook is ever called.
SPEC_MISTAKES = (
    *({"scope": scope} for scope in ("", "Global", "Cluster", "Namespaced")),
    {"preserveUnknownFields": True},
    {"versions": []},
    *({"conversion": {"strategy": strategy}} for strategy in ("", "Webhook", "Other")),
    {"conversion": webhook({"service": SERVICE})["conversion"] | {"strategy": "None"}},
    *(webhook({"url": url}) for url in ("https://localhost/a", "http://u@localhost/?q#f", "https://localhost:x", "a")),
    *(webhook({"service": SERVICE | extra}) for extra in ({}, {"port": 0}, {"name": ""}, {"path": "a//B"})),
    *(webhook({"service": SERVICE}, versions) for versions in ((), ("v3",), ("v1", "v1", "V"))),
    webhook({"service": SERVICE, "caBundle": "Cg=="}),
    webhook({}),
)
NAME_MISTAKES = (
    *({"plural": "others"}, {"plural": ""}, {"singular": "Upper"}, {"kind": ""}, {"kind": "Other"}, {"kind": "A_B"}),
    *({"listKind": KIND}, {"shortNames": ["ok", "not ok"]}, {"categories": ["1"]}),
)
VERSION_MISTAKES: tuple[Json, ...] = (
    *({"name": name} for name in ("", "V1", "v1", "v9")),
    *({"storage": True}, {"storage": False}, {"schema": {}}, {"deprecationWarning": "a"}),
    *({"deprecated": True, "deprecationWarning": text} for text in ("", "a\nb", "a" * 257)),
    {"subresources": {"scale": {"specReplicasPath": "spec.a", "statusReplicasPath": ".spec.a"}}},
    {"subresources": {"scale": SCALE | {"specReplicasPath": "", "labelSelectorPath": ".metadata.a"}}},
    {"additionalPrinterColumns": [{"name": "", "type": "", "jsonPath": ""}]},
    {"additionalPrinterColumns": [{"name": "A", "type": "text", "format": "uri", "jsonPath": "a"}]},
    *({"selectableFields": [{"jsonPath": path}]} for path in ("", "spec", ".spec", ".spec.", ".none", ".spec['a']")),
    {"selectableFields": [{"jsonPath": ".spec.color"}] * 2},
)
SCHEMA_MISTAKES: tuple[Json, ...] = (
    *({"type": name} for name in ("", "null", "text", "array", "string")),
    *({"default": default} for default in ({"unknown": 1}, "text", 7)),
    *({"$ref": "#/a"}, {"id": "a"}, {"uniqueItems": True}, {"pattern": "("}, {"nullable": True}, {"required": []}),
    *({"additionalProperties": False}, {"additionalProperties": {"type": "string"}}, {"items": [{"type": "string"}]}),
    *({PRESERVE: False}, {"x-kubernetes-embedded-resource": True}, {"x-kubernetes-int-or-string": True}),
    *({LIST_TYPE: name} for name in ("map", "set", "other")),
    *({"x-kubernetes-list-map-keys": ["none"]}, {"x-kubernetes-map-type": "other"}),
    *({"anyOf": [{"type": "string"}]}, {"allOf": [{"properties": {"none": {"minimum": 1}}}]}),
    *({RULES: [{"rule": rule}]} for rule in ("", "self.none", "1", "self ==", "self == oldSelf")),
    {RULES: [{"rule": "true", "message": "a\nb", "fieldPath": ".none", "messageExpression": "1"}]},
)


def root(random: Random) -> Json:
    spec, status = schemas.structure(random, 2), schemas.structure(random, 0)
    spec["properties"] |= {"replicas": {"type": "integer"}, "color": {"type": "string"}}
    status["properties"] |= {"replicas": {"type": "integer"}, "selector": {"type": "string"}}
    if random.random() < 0.2:
        spec["properties"]["color"]["default"] = "red"
    return {"type": "object", "properties": {"spec": spec, "status": status}}


def spec(random: Random) -> Json:
    names: Json = {"plural": PLURAL, "kind": KIND}
    for extra in ({"shortNames": ["wd"]}, {"categories": ["all"]}, {"listKind": "Widgets"}, {"singular": "one"}):
        if random.random() < 0.25:
            names |= extra

    shared = version(random)
    versions = []
    for name in VERSIONS[: random.choice((1, 1, 2, 3))]:
        content = deepcopy(shared) if random.random() < 0.8 else version(random)
        is_served = name == VERSIONS[0] or random.random() < 0.85
        versions.append({"name": name, "served": is_served, "storage": False} | content)
        if random.random() < 0.15:
            versions[-1] |= {"deprecated": True} | random.choice(({}, {"deprecationWarning": "use another"}))
    random.choice(versions)["storage"] = True
    return {"scope": random.choice(("Namespaced", "Namespaced", "Cluster")), "names": names, "versions": versions}


def version(random: Random) -> Json:
    result: Json = {"schema": {"openAPIV3Schema": root(random)}, "subresources": {}}
    if random.random() < 0.7:
        result["subresources"]["status"] = {}
    if random.random() < 0.6:
        result["subresources"]["scale"] = SCALE | random.choice(({}, {"labelSelectorPath": ".status.selector"}))
    if random.random() < 0.7:
        result["additionalPrinterColumns"] = [column(random, f"C{index}") for index in range(random.randint(1, 5))]
    if random.random() < 0.5:
        result["selectableFields"] = [{"jsonPath": ".spec.color"}, {"jsonPath": ".spec.replicas"}]
    return result


def column(random: Random, name: str) -> Json:
    kind = random.choice(("string", "string", "string", "integer", "number", "boolean", "date"))
    extra = random.choice(({}, {}, {"priority": 1}, {"description": "A column."}, {"format": "int32"}))
    return {"name": name, "type": kind, "jsonPath": random.choice(COLUMN_PATHS)} | extra


def mistaken(random: Random, valid: Json) -> Json:
    result = deepcopy(valid)
    one = random.choice(result["versions"])
    schema = random.choice(schemas.nested(one["schema"]["openAPIV3Schema"]))
    target, mistakes = random.choice(
        [(result, SPEC_MISTAKES), (result["names"], NAME_MISTAKES), (one, VERSION_MISTAKES), *[(schema, SCHEMA_MISTAKES)] * 2]
    )
    mistake = random.choice(mistakes)
    target.update(deepcopy(mistake))

    # kube-apiserver panics when it looks up a selectable field in a schema that it cannot convert.
    if target is schema or "schema" in mistake:
        for each in result["versions"]:
            each.pop("selectableFields", None)
    return result


def tightened(random: Random, valid: Json) -> Json:
    """With more keywords, which stored objects may violate."""
    result = deepcopy(valid)
    for one in result["versions"]:
        for schema in schemas.nested(one["schema"]["openAPIV3Schema"])[1:]:
            if "type" in schema and random.random() < 0.25:
                keyword = random.choice(schemas.KEYWORDS[schema["type"]])
                # When such an object becomes atomic, only svcnet updates its owners
                # (test/conformance/suites/README.md).
                is_untyped = schema.get(PRESERVE) and "properties" not in schema
                if not (is_untyped and "x-kubernetes-map-type" in keyword):
                    schema |= deepcopy(keyword)
    return result
