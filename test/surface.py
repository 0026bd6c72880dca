"""Checks the public Rust items that are new since the last release, in the rustdoc JSON of `test/semver`.

A new item must be used by another crate. Integration tests, fuzz targets and the crates in test/ count, and so does
the signature or public field of an item that is used or released. A new enum, or struct without a private field, must
be `#[non_exhaustive]`. Deprecated items are exempt. An item is released if one of its names was public in that crate.

The JSON has no function bodies, so any occurrence of an item's name in a crate that names its crate counts as a use.
"""

import re
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

Json = dict[str, Any]
# The kind of an item and the path of its definition, which are the same in the JSON of every crate.
Key = tuple[str, ...]

MEMBERS = {"struct_field", "variant", "function", "assoc_const", "assoc_type"}
SOURCES = ("pkg/*/*/**/*.rs", "cmd/**/*.rs", "test/**/*.rs", "fuzz/fuzz_targets/**/*.rs", "fuzz/src/**/*.rs")


@dataclass
class Item:
    crate: str
    description: str
    place: str
    can_grow: bool
    is_deprecated: bool
    # The type of a method.
    owner: Key | None
    # Each public name, as (crate, name) or (crate, type, method).
    names: set[tuple[str, ...]] = field(default_factory=set)
    trait_methods: set[str] = field(default_factory=set)
    signature: set[Key] = field(default_factory=set)


def kind_of(entry: Json) -> str:
    return str(next(iter(entry["inner"])))


def ids(value: Any) -> Iterator[int]:
    """The IDs in a part of an item's `inner`, except those of impls. Every integer there is an ID."""
    if isinstance(value, dict):
        yield from ids([inner for key, inner in value.items() if key not in ("impls", "implementations")])
    elif isinstance(value, list):
        for inner in value:
            yield from ids(inner)
    elif type(value) is int:
        yield value


class Reader:
    """Adds the public items of one crate to `items`. Its JSON must contain the targets of its re-exports."""

    def __init__(self, document: Json, items: dict[Key, Item]) -> None:
        self.index, self.paths, self.items = document["index"], document["paths"], items
        self.root = self.index[str(document["root"])]
        self.seen: set[tuple[int, str]] = set()

    def run(self) -> None:
        self.visit(self.root, "")

    def entries(self, value: Any) -> list[Json]:
        """The items that `value` refers to, except those of other crates."""
        found = (self.index.get(str(number)) for number in ids(value))
        return [entry for entry in found if entry and entry["crate_id"] == 0]

    def key(self, number: int) -> Key:
        summary = self.paths[str(number)]
        return (summary["kind"], *summary["path"])

    def visit(self, entry: Json, name: str) -> None:
        if entry["visibility"] != "public" or (entry["id"], name) in self.seen:
            return
        self.seen.add((entry["id"], name))

        match entry["inner"]:
            case {"module": module}:
                self.visit_children(module)
            case {"use": use}:
                for target in self.entries(use["id"]):
                    # A glob also exports the public items of a private module.
                    if use["is_glob"] and kind_of(target) == "module":
                        self.visit_children(target["inner"]["module"])
                    else:
                        self.visit(target, use["name"])
            case {"extern_crate": _}:
                pass
            case _:
                self.visit_definition(entry, name)

    def visit_children(self, module: Json) -> None:
        for child in self.entries(module["items"]):
            self.visit(child, child["name"])

    def visit_definition(self, entry: Json, name: str) -> None:
        key = self.key(entry["id"])
        item = self.add(entry, key, (name,))

        match entry["inner"]:
            case {"type_alias": {"type": {"resolved_path": path}}}:
                for target in self.entries(path["id"]):
                    self.visit(target, name)
            case {"trait": trait}:
                item.trait_methods = {member["name"] for member in self.entries(trait["items"])}
            case {"struct": inner} | {"enum": inner} | {"union": inner}:
                impls = (each["inner"]["impl"] for each in self.entries(inner["impls"]))
                for member in self.entries([impl["items"] for impl in impls if not impl["blanket_impl"]]):
                    if member["visibility"] == "public":
                        self.add(member, (*key, member["name"]), (name, member["name"]), owner=key)
                    elif kind_of(member) == "assoc_type":
                        self.add_signature(item, member)

    def add(self, entry: Json, key: Key, name: tuple[str, ...], owner: Key | None = None) -> Item:
        if key not in self.items:
            self.items[key] = Item(
                crate=key[1],
                description=f"{kind_of(entry)} {'::'.join(key[-len(name) :])}",
                place=f"{entry['span']['filename']}:{entry['span']['begin'][0]}" if entry["span"] else key[1],
                can_grow=self.can_grow(entry),
                is_deprecated=bool(entry["deprecation"] or (owner and self.items[owner].is_deprecated)),
                owner=owner,
            )
        item = self.items[key]
        item.names.add((self.root["name"], *name))
        self.add_signature(item, entry)
        return item

    def add_signature(self, item: Item, entry: Json) -> None:
        item.signature.update(self.key(number) for number in ids(entry["inner"]) if str(number) in self.paths)
        for part in self.entries(entry["inner"]):
            if kind_of(part) not in MEMBERS:
                # A type in a public signature is public even if its module is private.
                self.visit(part, part["name"])
            elif part["visibility"] in ("public", "default"):
                self.add_signature(item, part)

    def can_grow(self, entry: Json) -> bool:
        if "non_exhaustive" in entry["attrs"]:
            return True
        if struct := entry["inner"].get("struct"):
            return any(member["visibility"] != "public" for member in self.entries(struct["kind"]))
        return kind_of(entry) != "enum"


def words_by_crate(root: Path) -> dict[str, set[str]]:
    words: dict[str, set[str]] = defaultdict(set)
    for path in (path for pattern in SOURCES for path in root.glob(pattern)):
        text = re.sub(r"(?m)(^|\s)//.*", "", path.read_text())
        match path.relative_to(root).parts:
            case ("pkg", _, name, "src", module, *_) if module not in ("bin", "main.rs"):
                user = f"svcnet_{name.replace('-', '_')}"
                # Exported macros expand in other crates.
                for reference in re.findall(r"\$crate::([\w:]+)", text) if "#[macro_export]" in text else ():
                    words[f"macros of {user}"].update([user, *reference.split("::")])
            case parts:
                user = "/".join(parts[: 3 if parts[0] == "pkg" else 2])
        words[user].update(re.findall(r"\w+", text))
    return words


def is_named_elsewhere(item: Item, words: dict[str, set[str]]) -> bool:
    # The caller of a method may get the value from a third crate, so it need not name the method's crate.
    return any(
        user != item.crate and (item.owner or crate in found) and not found.isdisjoint([name, *item.trait_methods])
        for crate, *_, name in item.names
        for user, found in words.items()
    )


def violations(root: Path, released: dict[Key, Item], current: dict[Key, Item]) -> list[str]:
    old_names = {name for item in released.values() for name in item.names}
    new = {key: item for key, item in current.items() if not item.is_deprecated and item.names.isdisjoint(old_names)}
    words = words_by_crate(root)
    named = {key for key, item in new.items() if is_named_elsewhere(item, words)}

    used: set[Key] = set()
    reached = (current.keys() - new.keys()) | {key for key in named if not new[key].owner}
    while reached:
        used |= reached
        in_signatures = {other for key in reached for other in current[key].signature if other in new}
        reached = (in_signatures | {key for key in named if new[key].owner in used}) - used

    found = []
    for key, item in new.items():
        if key not in used:
            found.append(f"{item.place}: no other crate uses the new {item.description}: make it pub(crate)")
        if not item.can_grow:
            found.append(f"{item.place}: the new {item.description} cannot grow: add #[non_exhaustive]")
    return sorted(found)
