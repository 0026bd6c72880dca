"""Builds random expressions from the grammar."""

import re
from dataclasses import dataclass
from random import Random

from .grammar import LITERALS, OPERATIONS, SHOWN, TEXTS

HOLE = re.compile(r"\$(?P<kind>\w+)(?P<bound>(:\w+=\w+)*)")

Scope = dict[str, list[str]]
"""By type, the variables and fields that an expression can read."""


@dataclass(frozen=True)
class Expression:
    kind: str
    template: str
    source: str


class Generator:
    """`mistakes` is the probability that an operand has the wrong type or lacks its parentheses."""

    def __init__(self, random: Random, scope: Scope, mistakes: float = 0.0) -> None:
        self.random = random
        self.scope = scope
        self.mistakes = mistakes
        self.made: list[Expression] = []
        """The operations that are valid outside their context, each after its operands."""

    def expression(self, kind: str, depth: int, bound: dict[str, str] | None = None) -> str:
        random = self.random
        bound = bound or {}
        if random.random() < self.mistakes:
            kind = random.choice(list(OPERATIONS))
        if depth == 0 or kind not in OPERATIONS:
            return self.leaf(kind, bound)

        template = random.choice(random.choice(OPERATIONS[kind]))
        if random.random() < 0.05:
            template = f"($bool ? ${kind} : ${kind})"
        source = HOLE.sub(lambda hole: self.operand(hole, depth, bound), template)
        if not bound:
            self.made.append(Expression(kind, template, source))
        return source

    def operand(self, hole: re.Match[str], depth: int, bound: dict[str, str]) -> str:
        variables = dict(pair.split("=") for pair in hole["bound"].split(":")[1:])
        source = self.expression(hole["kind"], self.random.randrange(depth), bound | variables)
        if source.startswith("(") and source.endswith(")") and self.random.random() < self.mistakes:
            return source[1:-1]
        return source

    def leaf(self, kind: str, bound: dict[str, str]) -> str:
        random = self.random
        variables = [name for name, its_kind in bound.items() if its_kind == kind]
        if variables and random.random() < 0.7:
            return random.choice(variables)
        if self.scope.get(kind) and random.random() < 0.5:
            return random.choice(self.scope[kind])

        literal = random.choice(LITERALS[kind])
        if kind in TEXTS and random.random() < 0.5:
            # Some literals are checked at compile time. This text is only parsed at run time.
            return f"[{literal}][0]"
        return literal

    def condition(self) -> str:
        """A boolean that depends on the scope."""
        kind = self.random.choice([kind for kind in self.scope if kind in OPERATIONS] or ["int"])
        field = self.random.choice(self.scope.get(kind) or ["1"])
        comparison = f"{field} {self.random.choice(('==', '!='))} {self.expression(kind, self.random.randrange(2))}"
        if self.random.random() < 0.5:
            return comparison
        return f"{comparison} {self.random.choice(('&&', '||'))} {self.expression('bool', 2)}"

    def message(self) -> str:
        """A string that shows a value of the scope."""
        kind = self.random.choice([kind for kind in self.scope if kind in OPERATIONS] or ["int"])
        return printed("value ", kind, self.expression(kind, self.random.randrange(2)))


def printed(prefix: str, kind: str, source: str) -> str:
    """An expression for the prefix and the value. `format` has a small cost estimate, unlike concatenation."""
    return f"'{prefix}%s'.format([{SHOWN[kind].replace('@', source)}])"
