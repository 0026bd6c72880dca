"""Tests what install.sh and test/run do before they build, with a fake toolchain and a mirror of files."""

import hashlib
import os
import platform
import subprocess
import tarfile
import tempfile
import tomllib
import unittest
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
RUST = tomllib.loads((ROOT / "Cargo.toml").read_text())["workspace"]["package"]["rust-version"]
ARCH = "arm64" if platform.machine() == "aarch64" else "amd64"
BUILD = "cargo was called"


def kubectl(minor: int) -> str:
    return f"""#!/bin/sh\necho '"gitVersion": "v1.{minor}.2",'\n"""


class Prerequisites(unittest.TestCase):
    def setUp(self):
        self.folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.write("fake/id", "#!/bin/sh\necho 0")
        self.write("fake/apt-get", "#!/bin/sh\nexit 1")
        self.write("fake/cargo", f"#!/bin/sh\necho {BUILD}; exit 1")
        self.write("fake/kubectl", kubectl(20))
        self.set_rust(f"{RUST}.0")

    def write(self, name: str, text: str) -> Path:
        path = self.folder / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
        path.chmod(0o755)
        return path

    def set_rust(self, version: str) -> None:
        self.write("fake/rustc", f"#!/bin/sh\necho 'rustc {version} (1159e78c4 2025-09-14)'")

    def publish(self, file: Path) -> Path:
        Path(f"{file}.sha256").write_text(hashlib.sha256(file.read_bytes()).hexdigest())
        return file

    def publish_kubectl(self, minor: int) -> Path:
        return self.publish(self.write(f"dl.k8s.io/release/v1.{minor}.3/bin/linux/{ARCH}/kubectl", kubectl(minor)))

    def shell(self, script: str, status: int) -> str:
        environment = {
            "PATH": f"{self.folder}/bin:{self.folder}/fake:{os.environ['PATH']}",
            "CARGO_TARGET_DIR": f"{self.folder}/target",
            "SVCNET_BIN_DIR": f"{self.folder}/bin",
            "SVCNET_RUNTIME_MIRROR": self.folder.as_uri(),
        }
        command = ["bash", "-c", f"exec 2>&1; {script}"]
        done = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, check=False)
        self.assertEqual(done.returncode, status, done.stdout)
        return done.stdout

    def test_an_old_rust_is_refused_at_once(self):
        self.set_rust("1.90.0")
        for script in ("./install.sh lab", "test/run"):
            (line,) = self.shell(script, 1).splitlines()
            self.assertIn(f"needs Rust {RUST} or later, and this is rustc 1.90.0", line)
        self.assertIn(f"Rust {RUST} or later, instead of rustc 1.90.0", self.shell("release/build binary", 1))

    def test_a_misspelled_option_is_refused_before_anything_is_installed(self):
        output = self.shell("test/run --stirct", 2)
        self.assertIn("cannot use the arguments --stirct", output)
        self.assertNotIn("prerequisites", output)

    def test_the_readmes_rust_and_later_ones_are_accepted(self):
        self.assertIn(f"Rust {RUST} ", (ROOT / "README.md").read_text())
        self.publish_kubectl(36)
        for version in (f"{RUST}.0", "1.200.0-nightly"):
            self.set_rust(version)
            self.shell(". test/prerequisites.sh; check_rust", 0)
            self.assertIn(BUILD, self.shell("./install.sh lab", 1))

    def test_the_lab_gets_a_recent_kubectl_before_the_build(self):
        output = self.shell("./install.sh lab", 1)
        self.assertIn("install kubectl 1.28 or later", output)
        self.assertNotIn(BUILD, output)

        self.publish_kubectl(36).write_text("truncated")
        self.assertIn("does not match its checksum", self.shell("./install.sh lab", 1))
        self.assertEqual(list((self.folder / "bin").iterdir()), [])

        self.publish_kubectl(36)
        self.assertIn(BUILD, self.shell("./install.sh lab", 1))
        self.assertEqual((self.folder / "bin/kubectl").read_text(), kubectl(36))

    def test_the_lab_does_not_overwrite_a_kubectl(self):
        own = self.write("bin/kubectl", kubectl(20))
        self.publish_kubectl(36)
        self.assertIn("upgrade or remove it", self.shell("./install.sh lab", 1))
        self.assertEqual(own.read_text(), kubectl(20))

    def test_the_gate_gets_a_recent_kubectl(self):
        (self.folder / "test").symlink_to(ROOT / "test")
        script = f"cd {self.folder}; . test/prerequisites.sh; use_tools; install_kubectl && kubectl"

        self.publish_kubectl(34).write_text("truncated")
        self.assertIn("does not match its checksum", self.shell(script, 1))
        self.publish_kubectl(34)
        self.assertIn("v1.34.2", self.shell(script, 0))

    def test_a_program_is_taken_from_its_archive(self):
        file = self.write(f"get.helm.sh/helm-v4.2.0-linux-{ARCH}.tar.gz", "")
        with tarfile.open(file, "w:gz") as archive:
            for name in ("LICENSE", "helm"):
                archive.add(self.write(name, name), f"linux-{ARCH}/{name}")
        self.publish(file)

        self.shell(f"test/fetch {self.folder}/tools helm", 0)
        self.assertEqual((self.folder / "tools/bin/helm").read_text(), "helm")

    def test_strict_fails_on_an_omitted_step_but_not_on_other_suites(self):
        steps = ". test/steps.sh; begin_steps; step good true; elsewhere core test/core;"
        self.shell(f"{steps} require_all_steps", 0)
        self.assertIn("could not run", self.shell(f"{steps} step bad needs absent-tool true; require_all_steps", 1))
