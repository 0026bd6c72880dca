"""Connections between pods under random NetworkPolicies: the API's documentation beside svcnet's firewall."""

import time
from collections import Counter
from random import Random

from ..both import Both
from ..case import COMPARE, Case, Comparisons, Step
from ..difference import Difference
from ..lab import NAME, NAMESPACES, NODES, PORTS, Lab
from ..netpol import Connection, End, allows
from ..pace import slowness
from ..policies import spec
from ..probe import Prober, Question, is_endpoint

# Seconds for the firewall to follow a change, and for a busy machine to answer.
TIMEOUT = 8.0


class Policy:
    name = "policy"

    def __init__(self, both: Both) -> None:
        self.lab = Lab(both.programs.svcnet)
        pods = self.lab.pods.values()
        self.probers = {name: Prober(f"{NAME}-{name}") for name in (*self.lab.pods, *NODES)}
        self.connections: list[Connection] = []
        for target in pods:
            for family, ip in enumerate(target.ips):
                sources = [End(pod.name, pod.ips[family], pod) for pod in pods]
                sources += [End(node, self.lab.source(node, ip)) for node in NODES]
                destination = End(target.name, ip, target)
                self.connections += [Connection(source, destination, port) for source in sources for port in PORTS]
        self.ips = sorted({ip for connection in self.connections for ip in (connection.source.ip, connection.destination.ip)})

    def case(self, seed: str) -> Case:
        random = Random(seed)
        steps = []
        for index in range(random.choice((2, 3, 4))):
            steps.append(Step("create networkpolicy", f"{random.choice(NAMESPACES)}/p{index}", {"spec": spec(random, self.ips)}))
            if random.random() < 0.5:
                steps.append(COMPARE)
        return tuple(steps)

    def play(self, case: Case, counts: Counter[str]) -> Comparisons:
        policies: list[dict[str, object]] = []
        try:
            for step in (*case, COMPARE):
                if step == COMPARE:
                    yield self.compare(policies, counts)
                    continue
                namespace, name = step.target.split("/")
                metadata = {"name": name, "namespace": namespace}
                policy = {"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": metadata} | step.body
                if self.lab.client.ask("POST", path(namespace), policy).accepted:
                    counts["policies"] += 1
                    policies.append(policy)
        finally:
            for namespace in NAMESPACES:
                self.lab.client.ask("DELETE", path(namespace))

    def compare(self, policies: list[dict[str, object]], counts: Counter[str]) -> list[Difference]:
        """Repeats the connections that do not end as expected."""
        counts["connections"] += len(self.connections)
        expected = {connection: allows(policies, connection) for connection in self.connections}
        left = self.connections
        end = time.monotonic() + TIMEOUT * slowness()
        while left and time.monotonic() < end:
            time.sleep(0.2)
            asked = {name: [connection for connection in left if connection.source.name == name] for name in self.probers}
            answers = {name: self.probers[name].ask([question(one) for one in own], 1) for name, own in asked.items()}
            left = [
                connection
                for name, own in asked.items()
                for connection, answer in zip(own, answers[name], strict=True)
                if any(map(is_endpoint, answer)) != expected[connection]
            ]
        return [difference(connection, expected[connection]) for connection in left]


def path(namespace: str) -> str:
    return f"/apis/networking.k8s.io/v1/namespaces/{namespace}/networkpolicies"


def question(connection: Connection) -> Question:
    return Question(connection.destination.ip, connection.port.number, connection.port.udp)


def difference(connection: Connection, allowed: bool) -> Difference:
    source, target, port = connection.source, connection.destination, connection.port
    what = "is denied by svcnet only" if allowed else "is allowed by svcnet only"
    text = f"{source.name} ({source.ip}) to {target.name} ({target.ip}), {'UDP' if port.udp else 'TCP'} {port.number}"
    return Difference("connection", "", what, "allowed" if allowed else "denied", text)
