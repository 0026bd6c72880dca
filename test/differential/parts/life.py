"""Nodes that fail, return and are maintained under workloads: kube-controller-manager beside svcnet's controllers.

Both sides move in lockstep. The simulated scheduler and kubelets act only on a state that both have reached, so the
speed of a controller never decides what happens next, and the intermediate states are compared too.
"""

import time
from collections import Counter
from itertools import count
from random import Random

from .. import facts, nodes
from ..both import Both
from ..case import COMPLETE, PARTIAL, WIDTH_MAX, Case, Comparisons
from ..difference import Difference
from ..life import corrections, steps, stories, view
from ..life.cache import Cache, Objects
from ..life.cluster import Cluster, Stall
from ..life.kubelet import GRACE_PERIOD
from ..life.pending import pending
from ..pace import slowness
from ..programs import Failure

# Seconds for which both sides must agree.
QUIET = 0.3
# Seconds for which a difference lasts before Kubernetes is made to recompute the object.
RESYNC = 1.5
# Seconds for which a difference must last without a change. The pod garbage collectors run every 20 s.
PATIENCE = 35.0
# Seconds for all reactions to one change. The slowest, to a deleted Node, takes up to 80 s.
TIMEOUT = 150.0
# Seconds after which a case takes no further step, which could race with the default tolerations of 300 s.
CASE_MAX = 270.0
ATTEMPTS = 5


class Life:
    name = "nodes"

    def __init__(self, both: Both) -> None:
        self.both = both
        both.need("controllers")
        self.program = both.kubernetes.start_node_controllers(GRACE_PERIOD)
        self.caches = [Cache(side) for side in both.sides]
        self.namespaces = count()

    @property
    def width(self) -> int:
        """Fewer on a busy machine, where the cases would delay each other's heartbeats."""
        return max(len(stories.BASIC), int(WIDTH_MAX / slowness()))

    def case(self, seed: str) -> Case:
        number = int(seed.split()[-1])
        return stories.BASIC[number] if number < len(stories.BASIC) else stories.story(Random(seed))

    def play(self, case: Case, counts: Counter[str]) -> Comparisons:
        stalls = []
        for _ in range(ATTEMPTS):
            cluster = Cluster(self.caches, f"life-{next(self.namespaces)}")
            try:
                yield from self.attempt(cluster, case, counts)
                return
            except Stall as stall:
                stalls.append(str(stall))
                counts["cases again after a stall"] += 1
            finally:
                counts.update(cluster.corrections)
                cluster.clear()
        raise Failure(f"a case of `nodes` stalled {ATTEMPTS} times: {'; '.join(stalls)}")

    def attempt(self, cluster: Cluster, case: Case, counts: Counter[str]) -> Comparisons:
        steps.set_up(cluster)
        deadline = time.monotonic() + CASE_MAX
        for step in (None, *case):
            if time.monotonic() > deadline:
                counts[PARTIAL] += 1
                return
            if step:
                steps.do(cluster, step)
                counts["changes"] += 1
            not_before = time.monotonic() + (steps.HOLD.get(step.action, 0) if step else 0)

            has_advanced = True
            while has_advanced:
                sides, found = self.settle(cluster, not_before)
                counts["states of nodes and workloads"] += 1
                yield cluster.differences + found
                cluster.differences = []
                if cluster.is_rolling_out and view.is_rolled_out(sides[0]):
                    cluster.is_rolling_out = False
                has_advanced = cluster.advance(sides)
        counts[COMPLETE] += 1

    def settle(self, cluster: Cluster, not_before: float) -> tuple[list[Objects], list[Difference]]:
        """Waits until Kubernetes has reacted, and svcnet agrees or has had ample time."""
        begin = changed = resynced = time.monotonic()
        last_sides, views = None, None
        while True:
            self.both.programs.check()
            cluster.send_heartbeats()
            sides, now = cluster.objects(), time.monotonic()
            if sides != last_sides:
                last_sides, last_views, views = sides, views, [view.view(side) for side in sides]
                known = [facts.ROLLING_OUT] if cluster.is_rolling_out and not view.is_rolled_out(sides[0]) else []
                found = [difference.given(*known) for difference in view.compare(*views)]
                due = next(pending(sides[0], cluster.kubelets.values()), None)
                if views != last_views:
                    changed = now
                    corrections.mark_pods_not_ready(cluster, sides[0])

            if due:
                if now - begin > TIMEOUT:
                    raise Stall(f"Kubernetes still lacks {due}")
            elif now - begin > TIMEOUT + PATIENCE:
                return sides, found or [Difference("cluster", "", "does not settle", "settled", "still changing")]
            elif self.both.table.explains(self.name, found):
                if now > max(not_before, changed + QUIET * slowness()) and cluster.has_own_writes(sides):
                    return sides, found
            elif now > max(changed, self.both.kubernetes.retries.deadline(cluster.name)) + PATIENCE:
                return sides, found

            if not due and now - max(resynced, changed) > RESYNC:
                resynced = now
                corrections.resync(cluster, found)
            time.sleep(0.1)

    def close(self) -> None:
        for cache in self.caches:
            cache.close()
        self.both.programs.stop(self.program)
        # Kubernetes has marked the nodes of the other parts as unreachable.
        nodes.create(self.both)
