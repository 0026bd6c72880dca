"""EndpointSlices and Endpoints while pods and Services change: kube-controller-manager beside svcnet's controllers."""

from collections import Counter
from itertools import count
from random import Random

from ..both import Both
from ..case import COMPARE, Case, Comparisons
from ..cluster import Namespace
from ..slices import settle
from ..workloads import Workloads


class Endpoints:
    name = "endpoints"

    def __init__(self, both: Both) -> None:
        self.both = both
        both.need("controllers")
        self.namespaces = count()

    def case(self, seed: str) -> Case:
        world = Workloads(Random(seed))
        steps = [step for _ in range(6) for step in world.new_pod()]
        steps += [world.new_service() for _ in range(3)]
        for _ in range(8):
            steps.append(COMPARE)
            for _ in range(world.random.randint(1, 3)):
                steps += world.change()
        return tuple(steps)

    def play(self, case: Case, counts: Counter[str]) -> Comparisons:
        namespace = Namespace(self.both, f"endpoints-{next(self.namespaces)}")
        try:
            for step in (*case, COMPARE):
                if step == COMPARE:
                    counts["states of slices"] += 1
                    yield settle(self.both, namespace)
                else:
                    yield namespace.do(step, counts)
        finally:
            namespace.clear()
