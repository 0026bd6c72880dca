"""Who answers whom through kube-proxy and through svcnet's proxy: from a pod, from the node and from outside."""

import sys
import time
from collections import Counter
from dataclasses import dataclass
from pathlib import Path
from random import Random
from typing import Any

from .. import node
from ..both import Both
from ..case import COMPARE, Case, Comparisons, Step
from ..client import MERGE
from ..difference import Difference, acceptance, fields
from ..frontends import Frontend, endpoints, frontends, service, slices
from ..pace import slowness
from ..probe import Answers, Prober, is_endpoint

PLACES = {"client": "from a pod", "node": "from the node", "outside": "from outside"}
# Of four endpoints, 14 tries miss one in 7 of 100 times, and 40 tries hardly ever.
TRIES = 14
TRIES_AGAIN = 40
# Seconds for both proxies to follow a change.
TIMEOUT = 6.0
NAMESPACE = "/api/v1/namespaces/proxy"
SLICES = "/apis/discovery.k8s.io/v1/namespaces/proxy/endpointslices"


@dataclass(frozen=True)
class Asked:
    service: str
    frontend: Frontend
    place: str


class Proxy:
    name = "proxy"

    def __init__(self, both: Both) -> None:
        self.both = both
        both.need("proxy")
        both.create_namespace("proxy")
        served = {"pods": node.PODS, "client": (node.CLIENT,), "node": (node.NODE_IPS,)}
        for side in both.sides:
            for place, addresses in served.items():
                flat = [ip for pair in addresses for ip in pair]
                where = f"{side.name}-{place}"
                both.programs.start(f"{where}-echo", where, Path(sys.executable), "-m", "differential.echo", *flat)
        # The Services that have a ready endpoint on the node.
        self.ready_here: set[str] = set()
        self.probers = {place: [Prober(f"{side.name}-{place}") for side in both.sides] for place in PLACES}

    def case(self, seed: str) -> Case:
        random = Random(seed)
        steps = []
        for index in range(4):
            steps += [service(random, index), endpoints(random, index)]
        for _ in range(2):
            steps.append(COMPARE)
            steps += [endpoints(random, index) for index in range(4)]
        return tuple(steps)

    def play(self, case: Case, counts: Counter[str]) -> Comparisons:
        services: dict[str, Any] = {}
        self.ready_here.clear()
        try:
            for step in (*case, COMPARE):
                if step == COMPARE:
                    yield self.compare(services, counts)
                else:
                    counts["changes"] += 1
                    yield self.do(step, services)
        finally:
            for name in services:
                self.both.ask("DELETE", f"{NAMESPACE}/services/{name}")
            self.both.ask("DELETE", SLICES)

    def do(self, step: Step, services: dict[str, Any]) -> list[Difference]:
        if step.action == "create service":
            document = {
                "apiVersion": "v1",
                "kind": "Service",
                "metadata": {"name": step.target},
                "spec": step.body.get("spec", {}),
            }
            answers = self.both.ask("POST", f"{NAMESPACE}/services", document)
            if all(answer.accepted for answer in answers):
                services[step.target] = step.body
                self.both.ask("PATCH", f"{NAMESPACE}/services/{step.target}/status", {"status": step.body.get("status")}, MERGE)
            return acceptance("Service, created", *answers)
        self.ready_here.discard(step.target)
        if any(is_ready_here(endpoint) for endpoint in step.body.get("endpoints", [])):
            self.ready_here.add(step.target)
        for document in slices(step.target, step.body):
            answers = self.both.ask("PUT", f"{SLICES}/{document['metadata']['name']}", document)
            if not all(answer.accepted for answer in answers):
                answers = self.both.ask("POST", SLICES, document)
            if found := acceptance("EndpointSlice, written", *answers):
                return found
        return []

    def compare(self, services: dict[str, Any], counts: Counter[str]) -> list[Difference]:
        """Asks until both proxies give the same answers, or keep differing until the timeout."""
        asked = [Asked(name, one, place) for name, body in services.items() for one in frontends(body) for place in PLACES]
        counts["frontends"] += len(asked)
        end = time.monotonic() + TIMEOUT * slowness()
        tries = TRIES
        settled: list[Difference] = []
        while True:
            time.sleep(0.3)
            found = self.ask(asked, services, tries)
            # Only what may still change is asked again, and more often.
            asked = [one for one, differences in found.items() if not self.both.table.explains(self.name, differences)]
            settled += [difference for one, differences in found.items() if one not in asked for difference in differences]
            health = self.health(services)
            if not asked and not health or time.monotonic() > end:
                return settled + [difference for one in asked for difference in found[one]] + health
            tries = TRIES_AGAIN

    def ask(self, asked: list[Asked], services: dict[str, Any], tries: int) -> dict[Asked, list[Difference]]:
        """What differs, by frontend."""
        questions = {place: [one.frontend.question for one in asked if one.place == place] for place in PLACES}
        answers = {place: [prober.ask(questions[place], tries) for prober in self.probers[place]] for place in PLACES}
        found = {}
        for one in asked:
            has_affinity = services[one.service]["spec"].get("sessionAffinity") == "ClientIP"
            views = [view(next(answer), has_affinity) for answer in answers[one.place]]
            is_local = services[one.service]["spec"].get("externalTrafficPolicy") == "Local"
            note = " (Local, no ready pod here)" if is_local and one.service not in self.ready_here else ""
            if differences := fields(subject(one, note), *views, target=one.service):
                found[one] = differences
        return found

    def health(self, services: dict[str, Any]) -> list[Difference]:
        found = []
        for name, body in services.items():
            if port := body["spec"].get("healthCheckNodePort"):
                answers = [prober.health(node.NODE_IPS[0], port) for prober in self.probers["outside"]]
                found += fields("health check port", *answers, target=name)
        return found


def is_ready_here(endpoint: dict[str, Any]) -> bool:
    return "ips" in endpoint and endpoint.get("nodeName") == node.NAME and endpoint.get("conditions", {}).get("ready", True)


def subject(asked: Asked, note: str) -> str:
    question = asked.frontend.question
    way = f"{'UDP' if question.udp else 'TCP'} over IPv{6 if ':' in question.address else 4}"
    return f"{asked.frontend.what}{note}, {way}, {PLACES[asked.place]}"


def view(answers: Answers, has_affinity: bool) -> dict[str, Any]:
    """Which endpoints answered, and from which address they saw the client."""
    pairs = [answer.split(" ") for answer in answers if is_endpoint(answer)]
    others = sorted(answer for answer in answers if not is_endpoint(answer))
    if has_affinity and pairs:
        # Each side chooses for itself.
        return {"answers": ", ".join(["any endpoint", *others]), "client address": ""}
    endpoints, clients = ({pair[index] for pair in pairs} for index in range(2))
    return {"answers": ", ".join(sorted(endpoints) + others), "client address": ", ".join(sorted(clients))}
