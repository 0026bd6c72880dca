"""Addresses of LoadBalancer Services while pools and Services change: MetalLB's rules beside svcnet's controller."""

import time
from collections import Counter
from random import Random
from typing import Any

from ..both import Both
from ..case import Case, Comparisons, Step
from ..client import MERGE
from ..difference import Difference
from ..metallb import Pool, Service, State, judge
from ..pace import slowness

POOLS = "/apis/metallb.io/v1beta1/namespaces/metallb-system/ipaddresspools"
NAMESPACES = {"lb-a": {"team": "a"}, "lb-b": {"team": "b"}}
# Seconds for the controller to react.
TIMEOUT = 2.5
PORTS = (80, 81)


class LoadBalancer:
    name = "loadbalancer"

    def __init__(self, both: Both) -> None:
        both.need("controllers")
        self.client = both.svcnet.client
        for name, labels in (*NAMESPACES.items(), ("metallb-system", {})):
            namespace = {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name, "labels": labels}}
            self.client.ask("POST", "/api/v1/namespaces", namespace)

    def case(self, seed: str) -> Case:
        random = Random(seed)
        steps = [Step("create pool", name, pool(random, index)) for index, name in enumerate("ab")]
        for index in range(random.randint(2, 5)):
            steps.append(Step("create service", f"{random.choice(list(NAMESPACES))}/s{index}", service(random)))
        services = [step.target for step in steps[2:]]
        for _ in range(random.randint(2, 8)):
            chosen, index = random.choice(services), random.randrange(2)
            steps.append(
                random.choice(
                    (
                        Step("replace pool", "ab"[index], pool(random, index)),
                        Step("patch service", chosen, annotations(random)),
                        Step("patch service", chosen, {"metadata": {"labels": {"tier": random.choice(("x", None))}}}),
                        Step("patch service", chosen, {"spec": {"ipFamilyPolicy": "PreferDualStack"}}),
                        Step("patch service", chosen, {"spec": {"type": random.choice(("ClusterIP", "LoadBalancer"))}}),
                        Step("delete service", chosen),
                    )
                )
            )
        return tuple(steps)

    def play(self, case: Case, counts: Counter[str]) -> Comparisons:
        before = self.state()
        try:
            for step in case:
                self.do(step)
                counts["changes"] += 1
                found, before = self.settle(before)
                yield found
        finally:
            self.clear()

    def do(self, step: Step) -> None:
        verb, noun = step.action.split()
        if noun == "pool":
            document = {
                "apiVersion": "metallb.io/v1beta1",
                "kind": "IPAddressPool",
                "metadata": {"name": step.target},
                "spec": step.body,
            }
            if verb == "create":
                self.client.ask("POST", POOLS, document)
            else:
                self.client.ask(
                    "PATCH",
                    f"{POOLS}/{step.target}",
                    [{"op": "replace", "path": "/spec", "value": step.body}],
                    "application/json-patch+json",
                )
            return
        namespace, name = step.target.split("/")
        collection = f"/api/v1/namespaces/{namespace}/services"
        if verb == "create":
            metadata = step.body.get("metadata", {}) | {"name": name}
            self.client.ask("POST", collection, {"apiVersion": "v1", "kind": "Service"} | step.body | {"metadata": metadata})
        elif verb == "patch":
            self.client.ask("PATCH", f"{collection}/{name}", step.body, MERGE)
        else:
            self.client.ask("DELETE", f"{collection}/{name}")

    def settle(self, before: State) -> tuple[list[Difference], State]:
        """Waits until the outcome obeys the rules."""
        end = time.monotonic() + TIMEOUT * slowness()
        while True:
            time.sleep(0.05)
            after = self.state()
            broken = list(judge(before, after))
            if not broken or time.monotonic() > end:
                return [
                    Difference("LoadBalancer Service", "", rule, "as MetalLB documents", f"{name}: {why}")
                    for rule, name, why in broken
                ], after

    def state(self) -> State:
        pools = [Pool(item) for item in self.client.ask("GET", POOLS).body["items"]]
        services = {}
        for namespace in NAMESPACES:
            for item in self.client.ask("GET", f"/api/v1/namespaces/{namespace}/services").body["items"]:
                services[f"{namespace}/{item['metadata']['name']}"] = Service(item)
        return State(pools, services, NAMESPACES)

    def clear(self) -> None:
        for namespace in NAMESPACES:
            self.client.ask("DELETE", f"/api/v1/namespaces/{namespace}/services")
        self.client.ask("DELETE", POOLS)


def pool(random: Random, index: int) -> dict[str, Any]:
    """Few addresses, so that Services wait."""
    spec: dict[str, Any] = {"addresses": [f"192.0.{index + 2}.{random.choice((0, 1))}-192.0.{index + 2}.{random.randint(1, 2)}"]}
    if random.random() < 0.5:
        spec["addresses"].append(f"2001:db8:{index + 2}::1-2001:db8:{index + 2}::{random.randint(1, 2)}")
    if random.random() < 0.15:
        spec["autoAssign"] = False
    if random.random() < 0.2:
        spec["avoidBuggyIPs"] = True
    if random.random() < 0.4:
        allocation: dict[str, Any] = {"priority": random.choice((0, 10, 20))}
        allocation |= random.choice(({}, {"namespaces": ["lb-a"]}, {"namespaceSelectors": [{"matchLabels": {"team": "b"}}]}))
        allocation |= random.choice(({}, {}, {"serviceSelectors": [{"matchLabels": {"tier": "x"}}]}))
        spec["serviceAllocation"] = allocation
    return spec


def service(random: Random) -> dict[str, Any]:
    spec: dict[str, Any] = {
        "type": "LoadBalancer",
        "ports": [{"port": random.choice(PORTS)}],
        "selector": {"app": random.choice("ab")},
        "ipFamilyPolicy": random.choice(("SingleStack", "SingleStack", "PreferDualStack", "RequireDualStack")),
    }
    if random.random() < 0.3:
        spec["externalTrafficPolicy"] = "Local"
    own = {key: value for key, value in annotations(random)["metadata"]["annotations"].items() if value}
    return {"metadata": {"annotations": own, "labels": random.choice(({}, {"tier": "x"}))}, "spec": spec}


def annotations(random: Random) -> dict[str, Any]:
    """Sets or removes one of MetalLB's annotations."""
    name, values = random.choice(
        (("allow-shared-ip", ("k", "k", "l")), ("address-pool", ("a", "b")), ("loadBalancerIPs", ("192.0.2.1", "192.0.3.1")))
    )
    return {"metadata": {"annotations": {f"metallb.io/{name}": random.choice((*values, None))}}}
