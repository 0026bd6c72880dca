"""The suites of test/release, in the order in which they run: short ones first, and concurrent ones together."""

import os
import shlex
from dataclasses import replace

from releases import RELEASES

from runner.engine import Suite

UPGRADES = ("this", *(release.name for release in RELEASES))
DIFFERENTIAL_MINUTES = os.environ.get("SVCNET_DIFFERENTIAL_MINUTES", "30")
SYSTEMD_STEPS = os.environ.get("SVCNET_SYSTEMD_STEPS", "")
MISHAPS = ("SVCNET_HOSTS_PROGRAMS", "SVCNET_MISHAP_")

# The lab tests of Services, policies and the overlay.
FAST_PATH_TESTS = "package(svcnet-e2e) & test(/^(services|policy|vantage|cni)::|deleted_objects_come_back/)"


def script(name: str, command: str, minutes: float, *programs: str, settings: tuple[str, ...] = ()) -> Suite:
    """A suite that needs no test program of the debug build."""
    return Suite(name, shlex.split(command), minutes, programs=programs, settings=settings)


def tests(name: str, command: str, minutes: float, *settings: str, is_concurrent: bool = False) -> Suite:
    return Suite(name, shlex.split(command), minutes, is_concurrent, settings=settings, needs_tests=True)


def soak(part: str, minutes: float, *settings: str, is_concurrent: bool = True) -> Suite:
    return tests(f"soak-{part}", f"test/soak {part}", minutes, *settings, is_concurrent=is_concurrent)


SUITES = (
    tests("all", "test/run --all", 90),
    replace(tests("core", "test/core", 90, "SVCNET_CORE_BIN"), needs_core=True),
    script("semver", "test/semver", 90, "cargo-semver-checks"),
    script("package-deb", "test/packages deb", 20, "dpkg-deb", "kubectl"),
    script("package-cargo", "test/packages cargo", 90, "git", "kubectl", settings=("SVCNET_INSTALL_PROFILE",)),
    tests("conformance", "test/conformance/run", 90, "SVCNET_CONFORMANCE_"),
    tests("runtimes", "test/runtimes/run", 45),
    script("differential", f"test/differential/run {DIFFERENTIAL_MINUTES}", 60, settings=("SVCNET_DIFFERENTIAL_",)),
    # Their cases are slow, so a share of that run covers too few.
    *(
        script(
            f"differential-{part}",
            f"test/differential/run {DIFFERENTIAL_MINUTES} {part}",
            60,
            settings=("SVCNET_DIFFERENTIAL_",),
        )
        for part in ("scheduler", "nodes")
    ),
    *(
        script(f"kubernetes-{family}", f"test/kubernetes/run --family {family}", 60, "containerd", "runc")
        for family in ("ipv4", "ipv6", "dual")
    ),
    script(
        "kubernetes-own-api", "test/kubernetes/run --api svcnet", 60, "containerd", "runc", settings=("SVCNET_ROLLOUT",)
    ),
    script("kubernetes-controllers", "test/kubernetes/controllers", 20, "kubectl", "openssl"),
    *(tests(f"upgrade-{commit}", f"test/upgrade {commit}", 60) for commit in UPGRADES),
    tests("hosts", "test/hosts/run", 120, "SVCNET_HOSTS_PROGRAMS"),
    # The last release that a shell script installed, instead of `svcnet install`.
    tests("hosts-from-script", "test/hosts/run --from f877dfa upgrade removal", 60, "SVCNET_HOSTS_PROGRAMS"),
    # 100 steps take up to two hours on two shared cores.
    *(
        tests(f"hosts-mishaps-{servers}", f"test/hosts/run mishaps_{servers}", 180, *MISHAPS, is_concurrent=True)
        for servers in ("one", "agent", "three")
    ),
    tests("vm", "test/vm/run --timeout 1800", 45),
    tests("vm-ipvs-beside", "test/vm/run --timeout 1200 ipvs-beside", 30),
    tests("vm-vantage", "test/vm/run --memory 1536 --timeout 3000 vantage", 60),
    tests("vm-wireguard", "test/vm/run --memory 1536 --timeout 1600 wireguard", 40),
    tests("vm-fast-path", "test/vm/run --memory 1536 --timeout 3000 fast-path", 60),
    script("vm-oldest-kernel", "test/vm/run --kernel oldest main-paths missing-modules", 40),
    script("vm-raspberry-pi", "test/vm/run --kernel raspberry-pi main-paths missing-modules", 40),
    # It cross-builds its own binary.
    script("vm-arm64", "env -u SVCNET_BIN test/vm/run --arch arm64", 90, "aarch64-linux-gnu-gcc"),
    script("vm-pair", "test/vm/pair", 40),
    script("vm-clocks", "test/vm/pair --timeout 1800 clocks", 40),
    tests("fast-path", f"env SVCNET_E2E_FAST_PATH=1 test/run -E {shlex.quote(FAST_PATH_TESTS)}", 45),
    script("vm-debian13", "test/vm/debian13", 60, settings=("SVCNET_HOSTS_PROGRAMS",)),
    script("vm-systemd", f"test/vm/systemd {SYSTEMD_STEPS}", 120, settings=("SVCNET_SYSTEMD_STEPS",)),
    tests("large-dashboard", "test/run --run-ignored only a_large_cluster_is_drawn", 30),
    soak("faults", 130, "SVCNET_FAULT_", is_concurrent=False),
    soak("diagnosis", 120, "SVCNET_DIAGNOSIS_", is_concurrent=False),
    soak("rollouts", 90, "SVCNET_DEPLOYMENTS", "SVCNET_REPLICAS", is_concurrent=False),
    soak("overload", 60, "SVCNET_OVERLOAD_", is_concurrent=False),
    soak("deletions", 90, "SVCNET_SOAK_", is_concurrent=False),
    soak("power-cuts", 120, "SVCNET_POWER_CUTS", is_concurrent=False),
    # The longest first, so that the others run beside them.
    soak("extremes", 12 * 60, "SVCNET_EXTREMES"),
    soak("ingress", 100, "SVCNET_INGRESS_MINUTES"),
    soak("claims", 100, "SVCNET_CLAIM_"),
    soak("endpoints", 100, "SVCNET_CHURN_ENDPOINTS"),
    soak("agent-kills", 100, "SVCNET_CHURN_KILLS"),
    soak("server-kills", 100, "SVCNET_STORE_KILLS"),
    soak("pods", 100, "SVCNET_CNI_PODS"),
    soak("etcd-cuts", 100, "SVCNET_ETCD_CUTS"),
    tests(
        "repairs", "env SVCNET_E2E_ALL_FAULTS=1 NEXTEST_PROFILE=soak test/run deleted_objects", 100, is_concurrent=True
    ),
    script("fuzz", "fuzz/run", 240, "cargo-fuzz", "c++", settings=("SVCNET_FUZZ_SECONDS",)),
    script("bench", "test/bench/run", 120, settings=("SVCNET_BENCH_",)),
)
