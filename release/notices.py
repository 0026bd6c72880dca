"""The licences of the third-party code in the binary, from the files of the locked dependencies."""

import functools
import json
import re
from collections import defaultdict
from pathlib import Path
from typing import Any

from binary import Architecture, Failure, output

NAME = "THIRD-PARTY-NOTICES"
LICENCE_FILE = re.compile(r"(licen[cs]e|copying|copyright|notice|unlicense)", re.IGNORECASE)
RULE = "\n" + "=" * 100 + "\n"
INTRODUCTION = """\
Third-party notices of svcnet

svcnet is licensed under the Apache License 2.0. Its static binary also contains:

- the Rust standard library (MIT OR Apache-2.0), https://github.com/rust-lang/rust
- the GNU C Library (LGPL-2.1-or-later), https://www.gnu.org/software/libc/, and GCC's runtime library
  (GPL-3.0-or-later WITH GCC-exception-3.1). To use another version of these, build svcnet from its source.
- API schemas of Kubernetes, the Gateway API and MetalLB (Apache-2.0), and the IANA time zone database (public domain)
- the Rust crates below; the core build contains a subset of them. Their licence files follow the list.
"""


def linked_packages(architecture: Architecture) -> list[dict[str, Any]]:
    """The registry packages in the full binary, without those that only build or test it."""
    options = ("--locked", "--package=svcnet", "--edges=normal,no-proc-macro", "--prefix=none")
    tree = output("cargo", "tree", *options, f"--target={architecture.target}")
    linked = {tuple(line.split()[:2]) for line in tree.splitlines()}

    metadata = output("cargo", "metadata", "--locked", "--format-version=1", f"--filter-platform={architecture.target}")
    packages = [p for p in json.loads(metadata)["packages"] if p["source"] and (p["name"], f"v{p['version']}") in linked]
    return sorted(packages, key=lambda package: (package["name"], package["version"]))


def licence_files(package: dict[str, Any]) -> list[Path]:
    """Includes those of bundled code, such as ring's, and all files in a folder such as LICENSES."""
    folder = Path(package["manifest_path"]).parent
    found = {folder / package["license_file"]} if package["license_file"] else set()
    for path in folder.rglob("*"):
        if path.suffix != ".rs" and any(map(LICENCE_FILE.match, path.relative_to(folder).parts)):
            found.add(path)
    return sorted(path for path in found if path.is_file())


@functools.cache
def notices(architecture: Architecture) -> bytes:
    lines = []
    # Most crates have one of a few identical texts.
    users_by_text: dict[str, list[str]] = defaultdict(list)
    for package in linked_packages(architecture):
        name, files = f"{package['name']} {package['version']}", licence_files(package)
        if not files and not package["license"]:
            raise Failure(f"the dependency {name} states no licence")

        lines.append(f"{name}: {package['license'] or 'see its licence file'}, {package['repository'] or 'crates.io'}")
        if not files:
            authors = ", ".join(package["authors"]) or f"the authors of {package['name']}"
            lines.append(f"    Copyright {authors}. The crate has no licence file; the standard text applies.")
        for path in files:
            users = users_by_text[path.read_text(encoding="utf-8", errors="replace").strip()]
            if name not in users:
                users.append(name)

    texts = [f"{', '.join(users)}\n\n{text}\n" for text, users in users_by_text.items()]
    return RULE.join([INTRODUCTION + "\n" + "\n".join(lines) + "\n", *texts]).encode()
