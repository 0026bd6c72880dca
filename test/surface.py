"""Checks the public Rust items that are new since the last release, for `test/size`.

    python3 test/surface.py             prints the violations
    python3 test/surface.py --record    at a release, rewrites test/surface-released.txt

A new public item of a library in pkg must be used by another crate. Integration tests, fuzz targets and the crates
in test/ count, and so does the signature or public field of an item that is used or released. A new enum, or struct
without a private field, must be `#[non_exhaustive]`. Methods of trait impls and deprecated items are exempt.

The list of released items replaces git, since a checkout may lack history. It has all of them, because a released item
may lose its last user. It names crates but no modules, so items can move within a crate. An item is also released if a
`pub use` or a type alias gives it a released name, in any crate.

The analysis is lexical, and prefers missing a violation to a false alarm:
- Any occurrence of an item's name in a crate that names its crate is a use, even a re-export. A method is used if its
  type is used or released and any other crate has its name. A trait is used by the name of one of its methods too.
- A new item passes if it has the name of a released item in another module of its crate.
- Macros are not expanded, and `include!` and `#[path]` are not followed: the items that they define are not checked.
- Items under `cfg(test)` are left out, and all other conditions count as true. Examples in doc comments are no uses.
"""

import argparse
import re
import sys
from collections import defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
RELEASED = "test/surface-released.txt"
HEADER = "# The public items of the last release, as `CRATE NAME METHOD...`. Written by `test/surface.py --record`.\n"

# Each alternative starts with a fixed character, which makes the search several times faster.
COMMENT_OR_LITERAL = re.compile(
    r"""//[^\n]*|/\*.*?\*/|r(?<![^\Wbc]r)(\#*)".*?"\1|"[^"\\]*(?:\\.[^"\\]*)*"|'(?:\\.[^']*|[^\\'])'""", re.DOTALL
)
# Names in strings: `"{LIMIT}"`, and `#[serde(with = "module::function")]`.
NAME_IN_STRING = re.compile(r"(?:\{|::)([A-Za-z_]\w*)")
PUNCTUATION = str.maketrans(dict.fromkeys("!\"#$%&'()*+,-./:;<=>?@[\\]^`{|}~", " "))
BRACKETS = {"{": re.compile(r"[{}]"), "(": re.compile(r"[()]"), "[": re.compile(r"[\[\]]")}
DELIMITER = re.compile(r"[{(\[;]")
ATTRIBUTE = re.compile(r"\s*#(!?)\[")
DECLARATION = re.compile(
    r"\s*(?P<visibility>pub\b\s*(?:\([^)]*\)\s*)?)?"
    r"(?:(?:async|unsafe|extern|const(?=\s+(?:fn|async|unsafe|extern)\b))\s+)*"
    r"(?P<kind>fn|struct|enum|union|trait|type|const|static|mod|use|impl)\b\s*(?:mut\s+)?(?:r#)?(?P<name>\w*)"
)
TEST_ONLY = re.compile(r"\bcfg\((?:all\()?test\b")
PATH = re.compile(r"\w+(?:::\w+)*")
TYPES = {"struct", "enum", "union", "trait", "type"}


@dataclass(eq=False)
class Module:
    crate: str
    parent: "Module | None" = None
    # What each name stands for, inside and outside the module. Types, functions and modules may share a name.
    scope: "dict[str, set[Module | Item]]" = field(default_factory=dict)
    exports: "dict[str, set[Module | Item]]" = field(default_factory=dict)

    def define(self, name: str, targets: "set[Module | Item]", public: bool) -> bool:
        """Returns whether this added anything."""
        changed = extend(self.scope, name, targets)
        return (public and extend(self.exports, name, targets)) or changed


@dataclass(eq=False)
class Item:
    module: Module
    kind: str
    name: str
    place: str
    deprecated: bool
    signature: str
    can_grow: bool = True
    methods: "list[Item]" = field(default_factory=list)
    # The pairs of crate and name under which the item is public.
    names: set[tuple[str, str]] = field(default_factory=set)


@dataclass
class Declaration:
    kind: str
    name: str
    public: bool
    attributes: str
    # Offsets in the file. Without braces, `body` equals `end`.
    start: int
    body: int
    end: int


@dataclass
class Import:
    module: Module
    path: list[str]
    name: str
    public: bool


def extend(table: dict[str, set[Module | Item]], name: str, targets: set[Module | Item]) -> bool:
    known = table.setdefault(name, set())
    if targets <= known:
        return False
    known |= targets
    return True


def without_literals(text: str) -> str:
    """Removes comments and literals, but keeps the line numbers and the names that strings refer to."""

    def replace(found: re.Match[str]) -> str:
        names = NAME_IN_STRING.findall(found[0]) if found[0][0] in 'r"' else []
        return f" {' '.join(names)} " + "\n" * found[0].count("\n")

    return COMMENT_OR_LITERAL.sub(replace, text)


def after_group(text: str, start: int) -> int:
    """The offset after the bracket that closes the one at `start`."""
    opening = text[start]
    depth = 0
    for found in BRACKETS[opening].finditer(text, start):
        depth += 1 if found[0] == opening else -1
        if depth == 0:
            return found.end()
    return len(text)


def extent(text: str, start: int, limit: int, needs_semicolon: bool) -> tuple[int, int]:
    """The offsets of a declaration's opening brace and of its end."""
    while found := DELIMITER.search(text, start, limit):
        if found[0] == ";":
            return found.end(), found.end()
        start = after_group(text, found.start())
        if found[0] == "{" and not needs_semicolon:
            return found.start(), start
    return limit, limit


def declarations(text: str, start: int, limit: int) -> Iterator[Declaration]:
    """The declarations directly in a file, module or impl."""
    while start < limit:
        attributes = ""
        while attribute := ATTRIBUTE.match(text, start, limit):
            start = after_group(text, attribute.end() - 1)
            if not attribute[1]:
                attributes += text[attribute.start() : start]

        found = DECLARATION.match(text, start, limit)
        needs_semicolon = found is not None and found["kind"] in ("use", "const", "static", "type")
        body, start = extent(text, start, limit, needs_semicolon)
        if found and not TEST_ONLY.search(attributes):
            public = (found["visibility"] or "").strip() == "pub"
            yield Declaration(found["kind"], found["name"], public, attributes, found.end("kind"), body, start)


def without_groups(text: str, group: str) -> str:
    count = 1
    while count:
        text, count = re.subn(group, " ", text)
    return text


def without_generics(text: str) -> str:
    return without_groups(text.replace("->", " "), r"<[^<>]*>")


def fields(text: str) -> Iterator[str]:
    """Splits the fields of a struct, without their attributes."""
    text = without_groups(text.replace("->", " "), r"#\[(?:[^\[\]]|\[[^\[\]]*\])*\]")
    depth = 0
    start = 0
    for found in re.finditer(r"[<(\[>)\],]|\Z", text):
        if found[0] in ("<", "(", "["):
            depth += 1
        elif found[0] in (">", ")", "]"):
            depth -= 1
        elif depth == 0 or not found[0]:
            if part := text[start : found.start()].strip():
                yield part
            start = found.end()


def new_item(module: Module, text: str, found: Declaration, file: str, deprecated: bool) -> Item:
    line = text.count("\n", 0, found.start) + 1
    head = text[found.start : found.body].replace(found.name, "", 1)
    body = text[found.body + 1 : found.end - 1]
    item = Item(module, found.kind, found.name, f"{file}:{line}", deprecated, head)

    if found.kind in ("const", "static"):
        item.signature = head.partition("=")[0]
    elif found.kind in ("enum", "trait", "union"):
        item.signature += " " + body
        item.can_grow = found.kind != "enum"
    elif found.kind == "struct":
        if found.body == found.end and (bracket := re.search(r"(?<!Fn)(?<!FnMut)(?<!FnOnce)\(", head)):
            body = head[bracket.end() : after_group(head, bracket.start()) - 1]
            item.signature = head.replace(body, "", 1)
        members = list(fields(body))
        public = [member for member in members if re.match(r"pub\b(?!\s*\((?:crate|super|self|in)\b)", member)]
        item.signature += " " + " ".join(public)
        item.can_grow = len(public) < len(members)

    item.can_grow |= "non_exhaustive" in found.attributes
    return item


def imported(tree: str) -> Iterator[tuple[list[str], str]]:
    """The paths in a `use` tree, each with the name that it gets, or `*`."""
    prefixes: list[list[str]] = [[]]
    words: list[str] = []
    for token in re.findall(r"\w+|[{},*;]", tree.replace("r#", "")):
        if token == "{":
            prefixes.append(prefixes[-1] + words)
        elif token not in ",};":
            words.append(token)
            continue
        elif words:
            path = prefixes[-1] + (words[:-2] if "as" in words else words)
            if path[-1] in ("self", "*"):
                path.pop()
            yield path, path[-1] if words[-1] == "self" else words[-1]
        if token == "}":
            prefixes.pop()
        words = []


class Workspace:
    """The public items of the libraries, and the words in each crate."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.texts: dict[Path, str] = {}
        self.words: dict[str, set[str]] = defaultdict(set)
        self.libraries: dict[str, Module] = {}
        self.items: list[Item] = []
        self.imports: list[Import] = []
        # The module, the type's path, the public methods, and the associated types of a trait impl.
        self.impls: list[tuple[Module, str, list[Item], str]] = []
        self.exported_to_macros: set[tuple[str, str]] = set()

        for pattern in ("pkg/*/*/Cargo.toml", "cmd/*/Cargo.toml", "test/*/Cargo.toml", "fuzz/Cargo.toml"):
            for manifest in sorted(root.glob(pattern)):
                self.read_package(manifest.parent, pattern.startswith("pkg"))
        self.resolve_imports()
        self.attach_impls()
        self.name_items()

    def read_package(self, folder: Path, in_pkg: bool) -> None:
        crate = "svcnet_" + folder.name.replace("-", "_")
        library = folder / "src/lib.rs"
        is_library = in_pkg and library.exists()

        paths = list(folder.glob("*.rs"))
        for child in folder.iterdir():
            if child.name not in ("target", "corpus", "artifacts", "seeds"):
                paths += child.rglob("*.rs")
        for path in paths:
            text = self.texts[path] = without_literals(path.read_text())
            parts = path.relative_to(folder).parts
            inside = is_library and parts[0] == "src" and parts[1] not in ("bin", "main.rs")
            self.words[crate if inside else str(folder)].update(text.translate(PUNCTUATION).split())
            if "#[macro_export]" in text:
                for reference in re.findall(r"\$crate::([\w:]+)", text):
                    self.exported_to_macros.update((crate, name) for name in reference.split("::"))

        if is_library:
            self.libraries[crate] = Module(crate)
            self.read_module(self.libraries[crate], library, library.parent, None, False)

    def read_module(self, module: Module, path: Path, folder: Path, inline: Declaration | None, old: bool) -> None:
        """`folder` has the files of the submodules, and `old` says that the module is deprecated."""
        text = self.texts[path]
        file = str(path.relative_to(self.root))
        start, limit = (inline.body + 1, inline.end - 1) if inline else (0, len(text))

        for found in declarations(text, start, limit):
            deprecated = old or is_deprecated(found)
            if found.kind == "use":
                tree = text[found.start : found.end]
                self.imports += [Import(module, target, name, found.public) for target, name in imported(tree)]
            elif found.kind == "impl":
                self.read_impl(module, text, found, file, deprecated)
            elif found.kind == "mod":
                child = Module(module.crate, module)
                module.define(found.name, {child}, found.public)
                if found.body < found.end:
                    self.read_module(child, path, folder / found.name, found, deprecated)
                for source in (folder / f"{found.name}.rs", folder / found.name / "mod.rs"):
                    if found.body == found.end and source in self.texts:
                        self.read_module(child, source, folder / found.name, None, deprecated)
            elif found.public:
                self.items.append(new_item(module, text, found, file, deprecated))
                module.define(found.name, {self.items[-1]}, True)

    def read_impl(self, module: Module, text: str, impl: Declaration, file: str, deprecated: bool) -> None:
        head = re.split(r"\bwhere\b", without_generics(text[impl.start : impl.body]))[0]
        methods: list[Item] = []
        associated = ""
        for found in declarations(text, impl.body + 1, impl.end - 1):
            if found.public:
                methods.append(new_item(module, text, found, file, deprecated or is_deprecated(found)))
            elif found.kind == "type":
                associated += text[found.start : found.end].partition("=")[2]

        if paths := PATH.findall(head):
            self.impls.append((module, paths[-1], methods, associated))

    def resolve(self, module: Module, path: list[str]) -> set[Module | Item]:
        targets: set[Module | Item] = {module}
        if path and path[0] in self.libraries:
            targets, path = {self.libraries[path[0]]}, path[1:]

        for name in path:
            modules = [target for target in targets if isinstance(target, Module)]
            if name == "crate":
                targets = {self.libraries[module.crate]}
            elif name == "super":
                targets = {each.parent for each in modules if each.parent}
            elif name != "self":
                targets = {target for each in modules for target in each.scope.get(name, ())}
        return targets

    def types(self, module: Module, path: str) -> list[Item]:
        targets = self.resolve(module, path.split("::"))
        return [target for target in targets if isinstance(target, Item) and target.kind in TYPES]

    def resolve_imports(self) -> None:
        """Repeats until nothing changes, since imports refer to each other."""
        changed = True
        while changed:
            changed = False
            for each in self.imports:
                targets = self.resolve(each.module, each.path)
                if each.name != "*":
                    changed |= each.module.define(each.name, targets, each.public)
                    continue
                for source in targets:
                    if isinstance(source, Module):
                        visible = source.exports if each.public else source.scope
                        for name, found in list(visible.items()):
                            changed |= each.module.define(name, found, each.public)

    def aliased(self, item: Item) -> set[Item]:
        """The item, and the types that it is an alias of."""
        chain = {item}
        waiting = [item]
        while waiting:
            alias = waiting.pop()
            if alias.kind == "type" and (path := PATH.search(without_generics(alias.signature).partition("=")[2])):
                targets = set(self.types(alias.module, path[0])) - chain
                chain |= targets
                waiting += targets
        return chain

    def attach_impls(self) -> None:
        for module, path, methods, associated in self.impls:
            for named in self.types(module, path):
                for owner in self.aliased(named):
                    owner.methods += methods
                    owner.signature += " " + associated

    def name_items(self) -> None:
        for crate, library in self.libraries.items():
            modules = [library]
            for module in modules:
                for name, targets in module.exports.items():
                    modules += [each for each in targets if isinstance(each, Module) and each not in modules]
                    for target in targets:
                        if isinstance(target, Item):
                            for item in self.aliased(target):
                                item.names.add((crate, name))

    def with_signatures(self, items: Iterable[Item], methods: set[Item]) -> set[Item]:
        """Adds the types in the signatures of the items, and those of their methods that are in `methods`."""
        by_name: dict[tuple[str, str], list[Item]] = defaultdict(list)
        for item in self.items:
            if item.kind in TYPES:
                by_name[item.module.crate, item.name].append(item)

        reached = set(items)
        waiting = list(reached)
        while waiting:
            item = waiting.pop()
            found = methods.intersection(item.methods)
            for path in set(PATH.findall(item.signature)):
                # Associated types are written in the module of their impl, so they may not resolve here.
                found.update(self.types(item.module, path) or by_name[item.module.crate, path.rpartition(":")[2]])
            waiting += found - reached
            reached |= found
        return reached

    def is_named_elsewhere(self, item: Item) -> bool:
        methods = re.findall(r"\bfn (\w+)", item.signature) if item.kind == "trait" else []
        if (item.module.crate, item.name) in self.exported_to_macros:
            return True
        return any(
            user != item.module.crate and crate in words and not words.isdisjoint([name, *methods])
            for crate, name in item.names
            for user, words in self.words.items()
        )

    def is_called_elsewhere(self, method: Item) -> bool:
        """The caller may get the value from a third crate, so it need not name the method's crate."""
        if (method.module.crate, method.name) in self.exported_to_macros:
            return True
        return any(user != method.module.crate and method.name in words for user, words in self.words.items())


def is_deprecated(found: Declaration) -> bool:
    return re.search(r"#\[deprecated\b", found.attributes) is not None


def all_names(item: Item) -> set[tuple[str, str]]:
    return item.names | {(item.module.crate, item.name)}


def record(root: Path) -> str:
    """The contents of the list, if this tree is the release."""
    methods: dict[tuple[str, str], set[str]] = defaultdict(set)
    for item in Workspace(root).items:
        for crate, name in all_names(item):
            if crate == item.module.crate:
                methods[crate, name].update(method.name for method in item.methods)

    lines = (" ".join([crate.removeprefix("svcnet_"), name, *sorted(own)]) for (crate, name), own in methods.items())
    return HEADER + "".join(f"{line}\n" for line in sorted(lines))


def released_items(workspace: Workspace) -> set[Item]:
    methods: dict[tuple[str, str], list[str]] = {}
    for line in (workspace.root / RELEASED).read_text().splitlines():
        if line and not line.startswith("#"):
            crate, name, *own = line.split()
            methods[f"svcnet_{crate}", name] = own

    released: set[Item] = set()
    for item in workspace.items:
        for key in all_names(item) & methods.keys():
            released.add(item)
            released.update(method for method in item.methods if method.name in methods[key])
    return released


def violations(root: Path) -> list[str]:
    workspace = Workspace(root)
    owners = {method: item for item in workspace.items for method in item.methods if item.kind != "type"}
    public = workspace.with_signatures((item for item in workspace.items if item.names), set(owners))

    exempt = released_items(workspace) | {item for item in public if item.deprecated}
    exempt |= {method for method, owner in owners.items() if owner.deprecated}
    named = {item for item in workspace.items if item not in exempt and workspace.is_named_elsewhere(item)}
    called = {method for method in owners if method not in exempt and workspace.is_called_elsewhere(method)}
    used = workspace.with_signatures(exempt | named, called)

    found = []
    for item in public - exempt:
        name = f"{owners[item].name}::{item.name}" if item in owners else item.name
        if item not in used:
            found.append(f"{item.place}: no other crate uses the new {item.kind} {name}: make it pub(crate)")
        if not item.can_grow:
            found.append(f"{item.place}: the new {item.kind} {name} cannot grow: add #[non_exhaustive]")
    return sorted(found)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--record", action="store_true", help="record all public items as released")
    if parser.parse_args().record:
        (ROOT / RELEASED).write_text(record(ROOT))
        return 0

    found = violations(ROOT)
    for violation in found:
        print(violation)
    return int(bool(found))


if __name__ == "__main__":
    sys.exit(main())
