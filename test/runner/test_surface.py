"""Tests the check of new public items, with the rustdoc JSON of sample crates."""

import os
import re
import runpy
import subprocess
import tempfile
import unittest
from pathlib import Path
from unittest import mock

import surface

SEMVER = runpy.run_path(str(Path(surface.__file__).with_name("semver")))
A = "pkg/base/a/src/lib.rs"
B = "pkg/base/b/src/lib.rs"
# Only searched for names, so it need not compile.
USER = "cmd/c/src/main.rs"
PACKAGE = '[package]\nname = "svcnet-{}"\nedition = "2024"\n'
WORKSPACE = {
    "Cargo.toml": '[workspace]\nmembers = ["pkg/base/*"]\nresolver = "3"\n',
    "pkg/base/a/Cargo.toml": PACKAGE.format("a") + '[dependencies]\nsvcnet-b.path = "../b"\n',
    "pkg/base/b/Cargo.toml": PACKAGE.format("b"),
    B: "",
}


def public_items(root, files):
    for name, text in (WORKSPACE | files).items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)
    subprocess.run(["cargo", "generate-lockfile", "--quiet", "--offline"], cwd=root, check=True)

    workspace = SEMVER["Workspace"](root, root / "target/semver/json", root / "target")
    workspace.document(workspace.packages)
    for crate in workspace.packages:
        workspace.read_api(crate)
    return workspace.items


class SurfaceTest(unittest.TestCase):
    def check(self, files, unused="", rigid="", release=None):
        root = Path(self.enterContext(tempfile.TemporaryDirectory())).resolve()
        # In a shared build directory, cargo would confuse the samples with each other.
        self.enterContext(mock.patch.dict(os.environ, CARGO_BUILD_BUILD_DIR="{workspace-root}/target"))
        released = public_items(root / "old", release) if release else {}
        report = "\n".join(surface.violations(root / "new", released, public_items(root / "new", files)))
        self.assertCountEqual(re.findall(r"\.rs:\d+: no other crate uses the new \w+ (\S+):", report), unused.split())
        self.assertCountEqual(re.findall(r"(\S+) cannot grow", report), rigid.split())

    def test_every_kind_of_reachable_item_needs_a_user(self):
        source = """pub const fn f() {} pub const C: u8 = 0; pub static S: u8 = 0; pub trait T {} pub type U = u8;
            #[derive(Clone)] pub struct V(u8); impl V { pub async fn m(&self) {} fn private() {} }
            mod x { pub fn hidden() {} pub fn shown() {} pub mod y { pub fn globbed() {} } }
            mod z { pub fn flattened() {} pub(crate) fn kept() {} } pub use z::*;
            pub use x::{shown as renamed, y::*}; pub use std::fmt::Debug; pub(crate) fn inner() {}
            macro_rules! define { () => { pub fn expanded() {} } } define!();
            #[cfg(test)] pub fn helper() {}
            #[deprecated] pub fn former() {} #[deprecated] pub mod old { pub struct Old; }"""
        self.check({A: source}, unused="f C S T U V V::m shown globbed flattened expanded")

    def test_only_the_code_of_other_crates_is_a_user(self):
        names = ("tested", "fuzzed", "in_macro", "unit", "comment", "namesake")
        source = "pub trait T { fn m(&self); } #[macro_export] macro_rules! call { () => { $crate::in_macro() } }"
        files = {
            A: source + "".join(f"pub fn {name}() {{}}" for name in names),
            "pkg/base/a/tests/t.rs": "use svcnet_a::tested;",
            "fuzz/fuzz_targets/t.rs": "use svcnet_a::fuzzed;",
            "pkg/base/a/src/tests.rs": "use svcnet_a::unit;",
            "test/e2e/src/lib.rs": "fn namesake() {}",
            USER: "use svcnet_a::*; fn g() { call!().m() } // comment",
        }
        self.check(files, unused="unit comment namesake")

    def test_signatures_of_used_items_are_uses(self):
        source = """pub fn f() -> Outer { Body(0); loop {} } pub struct Outer { pub a: Field, b: Private }
            impl Outer { pub fn called(&self) -> Value { loop {} } pub fn idle(&self) -> Idle { loop {} } }
            #[non_exhaustive] pub enum Value { One(Payload) }
            impl Iterator for Outer { type Item = Element; fn next(&mut self) -> Option<Element> { None } }"""
        source += "".join(f"pub struct {name}(u8);" for name in ("Body", "Field", "Private", "Payload", "Idle", "Element"))
        self.check({A: source, USER: "svcnet_a::f().called()"}, unused="Body Private Idle Outer::idle")

    def test_types_must_be_able_to_grow(self):
        source = """pub struct Unit; pub struct Empty {} pub struct Tuple(pub u8); pub enum Enum { A }
            pub struct Named { pub a: x::Unnameable } mod x { pub struct Unnameable; }
            pub struct Private { pub a: u8, b: u8 } pub struct Crate(pub(crate) u8);
            #[non_exhaustive] pub enum Open { A } #[non_exhaustive] pub struct Marker;"""
        user = "use svcnet_a::{Unit, Empty, Tuple, Enum, Named, Private, Crate, Open, Marker};"
        self.check({A: source, USER: user}, rigid="Unit Empty Tuple Enum Named Unnameable")

    def test_released_items_may_move_but_gain_no_unused_method(self):
        def types(names):
            return "".join(f"pub struct {name}; impl {name} {{ pub fn m() {{}} }}" for name in names.split())

        source = f"""{types("Kept Target")} impl Kept {{ pub fn fresh() {{}} }}
            mod x {{ {types("Moved")} }} pub use x::Moved;
            mod compat {{ #[deprecated] pub type Aliased = crate::Target; }} pub use compat::*;
            pub use svcnet_b::{{Other as Renamed, y::*}};"""
        other = f"{types('Other')} pub mod y {{ {types('Globbed')} }} pub struct Kept;"
        release = {A: types("Kept Moved Aliased Renamed Globbed")}
        self.check({A: source, B: other}, unused="Kept::fresh", rigid="Kept", release=release)
