"""Random choices, and the small vocabulary that makes the constraints of a case meet."""

from collections.abc import Mapping, Sequence
from random import Random
from typing import TypeVar

from ..case import Json

T = TypeVar("T")

# The last name is too long for a label value.
NODES = ("a", "b", "c", f"d.{'long' * 15}.test")
NAMESPACES = ("scheduler-a", "scheduler-b", "scheduler-c")
HOST = "kubernetes.io/hostname"
ZONE = "topology.kubernetes.io/zone"
REGION = "topology.kubernetes.io/region"

Vocabulary = Mapping[str, Sequence[str]]
NODE_LABELS: Vocabulary = {ZONE: ("z0", "z1", "z2"), REGION: ("r0", "r1"), "rack": ("1", "2", "10", "")}
POD_LABELS: Vocabulary = {"app": ("web", "db"), "hash": ("1", "2"), "tenant": ("x", "y")}
NAMESPACE_LABELS: Vocabulary = {"team": ("red", "blue")}
TAINTS: Vocabulary = {"dedicated": ("db", ""), "node.kubernetes.io/unschedulable": ("",)}
EFFECTS = ("NoSchedule", "NoExecute", "PreferNoSchedule")
OPERATORS = ("In", "In", "NotIn", "Exists", "DoesNotExist")


def hostname(node: str) -> str:
    return node.partition(".")[0]


class Draw(Random):
    def chance(self, probability: float) -> bool:
        return self.random() < probability

    def one(self, *values: T) -> T:
        return self.choice(values)

    def few(self, values: Sequence[T]) -> list[T]:
        return self.sample(values, min(self.randint(1, 2), len(values)))

    def times(self) -> range:
        return range(self.one(1, 1, 2))

    def some(self, probability: float, **fields: Json) -> Json:
        """Keeps each field with this probability."""
        return {name: value for name, value in fields.items() if self.chance(probability)}

    def namespace(self) -> str:
        return self.choices(NAMESPACES, (8, 1, 1))[0]

    def labels(self, vocabulary: Vocabulary) -> Json:
        return self.some(0.85, **{key: self.choice(values) for key, values in vocabulary.items()})

    def expression(self, vocabulary: Vocabulary, operators: Sequence[str] = OPERATORS) -> Json:
        key = self.choice(list(vocabulary))
        operator = self.choice(operators)
        values = {"values": self.few(vocabulary[key])} if operator.endswith("In") else {}
        return {"key": key, "operator": operator} | values

    def selector(self, vocabulary: Vocabulary, operators: Sequence[str] = OPERATORS) -> Json:
        """A label selector that is not empty."""
        key = self.choice(list(vocabulary))
        labels = {"matchLabels": {key: self.choice(vocabulary[key])}}
        expressions = {"matchExpressions": [self.expression(vocabulary, operators) for _ in self.times()]}
        return self.one(labels, labels, expressions, expressions, labels | expressions)

    def node_expressions(self) -> list[Json]:
        vocabulary = {**NODE_LABELS, HOST: [hostname(node) for node in NODES]}
        number = {"key": "rack", "operator": self.one("Gt", "Lt"), "values": [self.one("1", "2", "9")]}
        return [number if self.chance(0.2) else self.expression(vocabulary) for _ in self.times()]
