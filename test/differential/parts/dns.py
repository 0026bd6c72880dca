"""What CoreDNS and svcnet's DNS answer about the same Services and pods."""

import sys
import time
from collections import Counter
from dataclasses import replace
from itertools import count
from pathlib import Path
from random import Random
from typing import Any

from .. import facts, svcnet
from ..both import Both
from ..case import COMPARE, Case, Comparisons, Step
from ..cluster import Namespace
from ..difference import Difference, fields
from ..pace import slowness
from ..questions import Question, about
from ..resolver import Resolver
from ..slices import settle
from ..workloads import Workloads

EXTERNAL_NAMES = (
    "www.example.com",
    "s0.NAMESPACE.svc.cluster.local",
    "kubernetes.default.svc.cluster.local",
    "ports.example.com",
)

# Seconds for both servers to follow a change.
TIMEOUT = 3.0


class Dns:
    name = "dns"

    def __init__(self, both: Both) -> None:
        self.both = both
        both.need("controllers")
        start_servers(both)
        self.resolvers = (Resolver("kubernetes-node", "127.0.0.1", 5353), Resolver("svcnet-node", svcnet.DNS, 53))
        self.namespaces = count()

    def case(self, seed: str) -> Case:
        random = Random(seed)
        world = Workloads(random)
        steps = [step for _ in range(5) for step in world.new_pod()]
        steps += [with_addresses(world.new_service(), random) for _ in range(4)]
        external = random.choice(EXTERNAL_NAMES)
        steps.append(Step("create service", "x0", {"spec": {"type": "ExternalName", "externalName": external}}))
        steps += [COMPARE, *world.new_pod(), world.status("p0"), Step("terminate pod", "p1"), *world.endpoints()]
        return tuple(steps)

    def play(self, case: Case, counts: Counter[str]) -> Comparisons:
        namespace = Namespace(self.both, f"dns-{next(self.namespaces)}")
        try:
            for step in (*case, COMPARE):
                if step == COMPARE:
                    yield self.compare(namespace, counts)
                else:
                    namespace.do(step, counts)
        finally:
            namespace.clear()

    def compare(self, namespace: Namespace, counts: Counter[str]) -> list[Difference]:
        if settle(self.both, namespace):
            # The part `endpoints` reports it. The answers follow from it.
            return []
        client = self.both.kubernetes.client
        services = client.ask("GET", f"{namespace.path}/services").body["items"]
        questions = about(namespace.name, services, client.ask("GET", namespace.slices).body["items"])
        counts["questions"] += len(questions)
        missing: set[str] = set()
        settled: list[Difference] = []
        end = time.monotonic() + TIMEOUT * slowness()
        while True:
            pairs = dict(zip(questions, zip(*[resolver.ask(questions) for resolver in self.resolvers], strict=True), strict=True))
            missing |= {
                question.name
                for question, (coredns, _) in pairs.items()
                if question.type == "A" and coredns["code"] == "NXDOMAIN"
            }
            found = {question: compare(question, missing, *pair) for question, pair in pairs.items()}
            questions = [
                question for question, differences in found.items() if not self.both.table.explains(self.name, differences)
            ]
            settled += [
                difference for question, differences in found.items() if question not in questions for difference in differences
            ]
            if not questions or time.monotonic() > end:
                return settled + [difference for question in questions for difference in found[question]]
            # Both serve what they have heard of the API, a moment later.
            time.sleep(0.2)


def start_servers(both: Both) -> None:
    """Starts both DNS servers with their upstream resolvers, unless they are running."""
    if "dns" not in both.started:
        for side in both.sides:
            both.programs.start(f"{side.name}-upstream", f"{side.name}-node", Path(sys.executable), "-m", "differential.upstream")
    both.need("dns")


def compare(question: Question, missing: set[str], coredns: dict[str, Any], own: dict[str, Any]) -> list[Difference]:
    """Reports every field, so that an intended difference in one does not hide another."""
    found = fields(f"{question.type} of {question.what}", coredns, own, target=question.name.split(".")[0])
    known = [facts.NO_NAME] if question.name in missing else []
    return [replace(one, reference=f"{one.reference} for {question.name}").given(*known) for one in found]


def with_addresses(step: Step, random: Random) -> Step:
    """The Service with fixed ClusterIPs, or the answers could not agree."""
    spec = {key: value for key, value in step.body["spec"].items() if key != "ipFamilies"}
    if spec.get("clusterIP") == "None":
        spec["ipFamilyPolicy"] = random.choice(("SingleStack", "RequireDualStack"))
    else:
        number = random.randrange(256, 65000)
        spec["clusterIPs"] = [f"10.0.{number // 256}.{number % 256}", f"2000::{number:x}"]
        spec |= {"clusterIP": spec["clusterIPs"][0], "ipFamilyPolicy": "RequireDualStack"}
    return Step(step.action, step.target, step.body | {"spec": spec})
