"""Compares the causes that `svcnet status` names with the true ones."""

import json
import sys
import time
from collections import Counter
from dataclasses import dataclass, field

from host import WAIT_SECONDS

from mishaps.api import Object, wait_until
from mishaps.application import NAMESPACE
from mishaps.cluster import Cluster
from mishaps.node import Node

RIGHT_PERCENT_MIN = 95
# A node counts as failed after 50 seconds.
TIMEOUT_SECONDS = max(WAIT_SECONDS / 3, 70)
# These are true without a mishap: a user's folder is named like a volume, and all hosts share a busy disk.
ALWAYS_TRUE = ("ClaimDirectoryOrphaned", "EtcdDiskSlow")
# These say what `status` could not examine, and blame nothing.
UNCHECKED = ("AgentUnchecked", "DatastoreUnchecked", "HostUnchecked", "RoutesUnchecked")
# These may precede the right answer, as they do after every boot. Any other finding is wrong at once.
SYMPTOMS = (
    *("ApiUnreachable", "RoleNotReady", "NodeNotReady", "PodNetworkNotReady", "NodePathBroken", "ProbeFailed"),
    *("ServiceNoEndpoints", "ServiceNotListening", "ServicePortClosed", "RouteNoEndpoints", "PodNetworkLost"),
    *("AddressUnanswered", "AnnouncerNotReady"),
)
UNITS = {
    "AgentDown": "svcnet-server svcnet-agent",
    "ContainerdDown": "svcnet-containerd",
    "KubeletDown": "svcnet-kubelet",
} | dict.fromkeys(("EtcdDown", "EtcdMemberFailed", "EtcdQuorumLost"), "svcnet-etcd")
START_SECONDS = 45


@dataclass(frozen=True)
class Cause:
    """Any of these findings states it, unless that blames another node."""

    node: Node
    ids: tuple[str, ...]
    # The host on which to run `status`, if the node cannot.
    witness: Node | None = None

    def matches(self, finding: Object) -> bool:
        # A renamed node keeps its first name as a prefix.
        return finding["id"] in self.ids and finding.get("node", self.node.name).split("-")[0] == self.node.name


def named_causes(cluster: Cluster, node: Node) -> list[Object]:
    """The errors and warnings that are not listed as the consequence of another."""
    output = node.run("timeout 60 svcnet status -o json || [ $? = 1 ]")
    try:
        findings = json.loads(output)["findings"]
    except ValueError as error:
        raise RuntimeError(f"status prints no JSON: {node.host.attempt('svcnet status').stdout}") from error

    for finding in findings:
        # The name of the node may be on a missing disk.
        if finding.get("node") == "this host":
            finding["node"] = node.node
    return [
        finding
        for finding in findings
        if finding["severity"] != "note"
        and "causedBy" not in finding
        and finding["id"] not in ALWAYS_TRUE + UNCHECKED
        and not reports_kept_namespace(cluster, finding)
    ]


def reports_kept_namespace(cluster: Cluster, finding: Object) -> bool:
    """The edit of `manifest:namespace` outlasts its step. The warning is true for as long as a file has that edit."""
    if finding["id"] != "ManifestWarning" or f"Namespace {NAMESPACE} is kept" not in finding["text"]:
        return False
    files = [server.manifest for server in cluster.servers]
    return any(file.exists() and '"kind": "Namespace"' not in file.read_text() for file in files)


def is_starting(node: Node, units: str) -> bool:
    if not node.host.is_on:
        return False
    microseconds = node.run(f"systemctl show --value --property ExecMainStartTimestampMonotonic {units}").split()
    return time.monotonic() - max(map(int, microseconds)) / 1e6 < START_SECONDS


def describe(findings: list[Object]) -> str:
    return "".join(f"\n  [{finding['id']}] {finding['text']}" for finding in findings)


def wait_until_clear(cluster: Cluster, node: Node) -> None:
    def is_clear() -> bool:
        if left := named_causes(cluster, node):
            raise RuntimeError(describe(left))
        return True

    wait_until(f"status on {node.name} names no cause", is_clear, interval=2)


@dataclass
class Score:
    cluster: Cluster
    right: list[str] = field(default_factory=list)
    missed: list[str] = field(default_factory=list)
    wrong: list[str] = field(default_factory=list)
    # The number of steps in which a finding was named for a while before the right answer.
    passing: Counter[str] = field(default_factory=Counter)
    # The variants of the steps without a lasting cause that a host could observe.
    unscored: Counter[str] = field(default_factory=Counter)

    def judge(self, step: str, cause: Cause, facts: list[Cause]) -> None:
        """Repeats `status` until it names the cause and only other `facts`, and the next answer adds nothing."""
        deadline = time.monotonic() + TIMEOUT_SECONDS
        passing: set[str] = set()
        was_right = False
        while True:
            try:
                named = named_causes(self.cluster, cause.witness or cause.node)
                answer = describe(named) or "nothing"
            except RuntimeError as error:
                named, answer, was_right = [], str(error), False

            others = [finding for finding in named if not any(fact.matches(finding) for fact in (cause, *facts))]
            # svcnet may have removed the cause since the previous answer.
            if was_right and not others:
                self.right.append(step)
                self.passing.update(passing)
                return

            was_right = not others and any(map(cause.matches, named))
            is_wrong = not all(self._may_pass(finding, cause) for finding in others)
            if is_wrong or (not was_right and time.monotonic() > deadline):
                break
            passing.update(finding["id"] for finding in others)
            time.sleep(3)

        (self.wrong if others else self.missed).append(step)
        verdict = "WRONG" if others else "MISSED"
        print(f"{verdict}: {step} is {' or '.join(cause.ids)}, but status names {answer}", file=sys.stderr)

    def _may_pass(self, finding: Object, cause: Cause) -> bool:
        """Whether the finding is a symptom, or concerns a service that is really just starting."""
        # A peer notices that the member of a dead host has failed before its node has.
        if cause.witness and Cause(cause.node, ("EtcdMemberFailed",)).matches(finding):
            return True
        if units := UNITS.get(finding["id"]):
            blamed = [node for node in self.cluster.nodes if Cause(node, (finding["id"],)).matches(finding)]
            return any(is_starting(node, units) for node in blamed)
        return finding["id"] in SYMPTOMS

    def scored(self) -> int:
        return len(self.right) + len(self.missed) + len(self.wrong)

    def __str__(self) -> str:
        return (
            f"status named the cause in {len(self.right)} of {self.scored()} steps, "
            f"none in {len(self.missed)}, and a wrong one in {len(self.wrong)}\n"
            f"named for a while before the right answer: {counts(self.passing)}\n"
            f"{self.unscored.total()} steps had no observable cause: {counts(self.unscored)}"
        )

    def check(self, scored_min: int) -> None:
        assert self.scored() >= scored_min, f"only {self.scored()} of {scored_min} steps with a cause were scored"
        assert not self.wrong, f"status named a wrong cause of {', '.join(self.wrong)}"
        assert 100 * len(self.right) >= RIGHT_PERCENT_MIN * self.scored(), f"status missed {', '.join(self.missed)}"


def counts(counter: Counter[str]) -> str:
    return ", ".join(f"{name} ({count})" for name, count in sorted(counter.items())) or "none"
