"""The fields that a validation rule can read, as CEL's types."""

from ..case import Json
from .expressions import Scope

SCALARS = {"string": "string", "integer": "int", "number": "double", "boolean": "bool"}
FORMATS = {"date-time": "timestamp", "date": "timestamp", "duration": "duration", "byte": "bytes"}
LISTS = {"int": "ints", "double": "doubles", "string": "strings"}
MAPS = {"int": "int_map", "string": "string_map"}
RESERVED = ("namespace", "if")
OLD_OR_NEW = "oldSelf.orValue(self)"


def scope(schema: Json, *variables: str) -> Scope:
    found: Scope = {}
    for variable in variables:
        collect(schema, variable, found)
    return found


def collect(schema: Json, source: str, found: Scope) -> None:
    if kind := kind_of(schema):
        found.setdefault(kind, []).append(source)
    if schema.get("type") in ("array", "object"):
        new = source.replace(OLD_OR_NEW, "self").replace("oldSelf", "self")
        found.setdefault("bool", []).append(f"({source} == {new})")

    if "items" in schema:
        found.setdefault("int", []).append(f"size({source})")
        collect(schema["items"], f"{source}[0]", found)
    if isinstance(schema.get("additionalProperties"), dict):
        collect(schema["additionalProperties"], f"{source}['x']", found)
    if schema.get("x-kubernetes-embedded-resource"):
        found.setdefault("string", []).extend((f"{source}.kind", f"{source}.metadata.name"))

    for name, field in schema.get("properties", {}).items():
        # CEL cannot access a field without a type.
        if "type" in field or field.get("x-kubernetes-int-or-string"):
            found.setdefault("bool", []).append(f"has({source}.{escaped(name)})")
            collect(field, f"{source}.{escaped(name)}", found)
        if f"optional_{kind_of(field)}" in ("optional_int", "optional_string"):
            found.setdefault(f"optional_{kind_of(field)}", []).append(f"{source}.?{escaped(name)}")


def kind_of(schema: Json) -> str | None:
    """The type in the grammar, if it has one."""
    if schema.get("x-kubernetes-int-or-string"):
        return "dyn"
    if schema.get("format") in FORMATS:
        return FORMATS[schema["format"]]
    if "items" in schema:
        return LISTS.get(kind_of(schema["items"]) or "")
    if isinstance(schema.get("additionalProperties"), dict):
        return MAPS.get(kind_of(schema["additionalProperties"]) or "")
    return SCALARS.get(schema.get("type", ""))


def escaped(name: str) -> str:
    if name in RESERVED:
        return f"__{name}__"
    return name.replace("__", "__underscores__").replace(".", "__dot__").replace("-", "__dash__")


def definition(spec: Json) -> Json:
    """The `spec` of a CustomResourceDefinition whose objects have this schema as their `spec`."""
    schema = {"openAPIV3Schema": {"type": "object", "properties": {"spec": spec}}}
    version = {"name": "v1", "served": True, "storage": True, "schema": schema}
    return {"scope": "Namespaced", "names": {"plural": "widgets", "kind": "Widget"}, "versions": [version]}
