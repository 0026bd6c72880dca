"""Tests the check of new public items, with sample crates."""

import re
import shutil
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path

import surface

A = "pkg/base/a/src/lib.rs"
B = "pkg/base/b/src/lib.rs"


def write(root, files):
    for name, text in files.items():
        path = root / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
        package = re.match(r"pkg/\w+/(\w+)|(?:cmd|test)/(\w+)|fuzz", name)
        (root / package[0] / "Cargo.toml").write_text(f'[package]\nname = "svcnet-{Path(package[0]).name}"\n')


class SurfaceTest(unittest.TestCase):
    def tree(self, files, release=None):
        root = Path(self.enterContext(tempfile.TemporaryDirectory()))
        write(root / "old", release or {})
        write(root / "new", files)
        (root / "new/test").mkdir(exist_ok=True)
        (root / "new" / surface.RELEASED).write_text(surface.record(root / "old"))
        return root / "new"

    def check(self, files, unused="", rigid="", release=None):
        report = "\n".join(surface.violations(self.tree(files, release)))
        self.assertCountEqual(re.findall(r"uses the new \w+ (\S+):", report), unused.split())
        self.assertCountEqual(re.findall(r"(\S+) cannot grow", report), rigid.split())

    def test_every_kind_of_unused_item_fails(self):
        source = """pub const fn f() {} pub const C: [u8; 1] = [0; 1]; pub static mut S: X = X { a: 1 };
            pub trait T {} pub type U = u8; pub struct V(u8); impl V { pub async fn m(&self) {} }"""
        self.check({A: source}, unused="f C S T U V V::m")

    def test_only_reachable_items_are_checked(self):
        source = """mod x; pub use x::{shown as renamed, y::*}; pub(crate) fn inner() { pub struct Local; }
            #[cfg(test)] pub mod tests { pub fn helper() {} }
            // pub fn comment() {}
            const TEXT: &str = r#"" } pub fn text() {}"#; const BRACE: char = '{'; pub fn last() {}"""
        module = "pub fn hidden() {} pub fn shown() {} pub mod y { pub fn globbed() {} }"
        self.check({A: source, "pkg/base/a/src/x.rs": module}, unused="shown globbed last")

    def test_other_crates_are_users(self):
        for user in (B, "pkg/base/a/tests/t.rs", "fuzz/fuzz_targets/t.rs", "test/e2e/src/lib.rs", "cmd/c/src/main.rs"):
            with self.subTest(user):
                self.check({A: "pub fn f() {} pub fn g() {}", user: "use svcnet_a::f;"}, unused="g")

    def test_unit_tests_comments_and_namesakes_are_no_uses(self):
        files = {A: "pub fn f() {}", "pkg/base/a/src/tests.rs": "use crate::f;"}
        self.check(files | {B: "use svcnet_a; // svcnet_a::f", "cmd/c/src/main.rs": "fn f() {}"}, unused="f")

    def test_glob_imports_and_macros_are_uses(self):
        source = """pub const C: u8 = 0; pub trait T { fn m(&self); } pub fn f() {}
            #[macro_export] macro_rules! call { () => { $crate::f() } }"""
        self.check({A: source, B: 'use svcnet_a::*; fn g() { print!("{C}"); 1.m() }'})

    def test_signatures_of_used_items_are_uses(self):
        source = """pub fn f() -> Outer { Body(0) } pub struct Outer { pub a: Field, b: Private }
            impl Outer { pub fn called(&self) -> Value {} pub fn idle(&self) -> Idle {} }
            impl Iterator for Outer { type Item = Element; fn next(&mut self) {} }"""
        names = ("Body", "Field", "Private", "Value", "Idle", "Element")
        source += "".join(f"pub struct {name}(u8);" for name in names)
        self.check({A: source, B: "fn g() { svcnet_a::f().called(); }"}, unused="Body Private Idle Outer::idle")

    def test_types_must_be_able_to_grow(self):
        source = """pub struct Unit; pub struct Empty {} pub struct Tuple(pub u8, pub (u8, u8)); pub enum Enum { A }
            pub struct Named<T> { #[serde(default, skip)] pub a: Map<T, fn() -> u8>, pub b: u8, }
            pub struct Private { pub a: u8, b: u8 } pub struct Crate(pub(crate) u8);
            #[non_exhaustive] #[derive(Debug)] pub enum Open { A } #[non_exhaustive] pub struct Marker;"""
        user = "use svcnet_a::{Unit, Empty, Tuple, Enum, Named, Private, Crate, Open, Marker};"
        self.check({A: source, B: user}, rigid="Unit Empty Tuple Enum Named")

    def test_deprecated_items_are_exempt(self):
        source = '#[deprecated(note = "x")] pub fn f() {} #[allow(deprecated)] pub fn g() {}'
        self.check({A: source + "#[deprecated] pub mod old { pub struct S; }"}, unused="g")

    def test_a_released_item_may_lose_its_user_but_gain_no_unused_method(self):
        source = "pub struct S; impl S { pub fn old() {} }"
        release = {A: source, B: "use svcnet_a::S;"}
        self.check({A: source + "impl S { pub fn fresh() {} }"}, unused="S::fresh", release=release)

    def test_moved_and_renamed_items_stay_released(self):
        source = "pub struct S; impl S { pub fn m() {} }"
        for files in (
            {A: "mod x; pub use x::S;", "pkg/base/a/src/x/mod.rs": source},
            {A: "pub use svcnet_b::S;", B: source},
            {A: "pub use svcnet_b::*;", B: source},
            {A: "pub use svcnet_b::T as S;", B: source.replace("S", "T")},
            {A: "#[deprecated] pub type S = T;" + source.replace("S", "T")},
        ):
            with self.subTest(files):
                self.check(files, release={A: source})

    def test_a_released_name_is_new_in_another_crate(self):
        self.check({A: "pub struct S;", B: "pub struct S;"}, unused="S", rigid="S", release={A: "pub struct S;"})

    def test_size_fails_only_with_a_violation(self):
        root = self.tree({A: "\npub fn f() {}"})
        for name in ("size", "surface.py"):
            shutil.copy(surface.ROOT / "test" / name, root / "test")
        command = [sys.executable, root / "test/size", "--check"]

        result = subprocess.run(command, capture_output=True, text=True, check=False)
        self.assertEqual(result.returncode, 1)
        self.assertIn(f"{A}:2: no other crate uses the new fn f", result.stdout)

        subprocess.run([sys.executable, root / "test/surface.py", "--record"], check=True)
        subprocess.run(command, check=True)
