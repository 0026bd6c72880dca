"""Who may do what: RBAC, the Node authorizer, NodeRestriction and Pod Security admission."""

import time
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import replace
from random import Random

from .. import facts
from ..authorization import nodes, pod_security, rbac, verdict
from ..authorization.request import ACCOUNTS, GUARDED, NAMESPACES, NODE_PREFIX, REVIEWS, Request, dry
from ..authorization.resources import RBAC, Catalog, catalog
from ..authorization.server import Reply, Server
from ..both import Both
from ..case import Case, Comparisons, Step
from ..client import MERGE
from ..difference import Difference
from ..pace import slowness

# Consecutive cases take turns, so that a short run has one of each.
SUBJECTS: tuple[Callable[[Random, Catalog], list[Step]], ...] = (
    nodes.writes_case,
    rbac.rules_case,
    pod_security.case,
    rbac.escalation_case,
    nodes.reads_case,
    rbac.default_roles_case,
    rbac.impersonation_case,
    rbac.aggregation_case,
    nodes.any_resource_case,
)
WEBSOCKETS = ("get pods/attach", "get pods/exec", "get pods/portforward")
# svcnet's default roles have the resources of these API groups wherever Kubernetes' have the resource on the right.
ANALOGOUS = {
    "gateway.networking.k8s.io": {"group": "networking.k8s.io", "resource": "ingresses"},
    "metallb.io": {"group": "networking.k8s.io", "resource": "ingresses"},
    "metrics.k8s.io": {"resource": "pods"},
    "events.k8s.io": {"resource": "events"},
}
# kube-apiserver authorizes and admits from caches, so a difference counts only if it lasts this many seconds.
SETTLE_TIMEOUT = 2.0
# The same for a difference that has lasted twice. Shrinking reproduces it many times.
SETTLE_TIMEOUT_CONFIRMED = 0.1


class Authorization:
    name = "authorization"

    def __init__(self, both: Both) -> None:
        self.both = both
        self.servers = [Server(side.client) for side in both.sides]
        self.catalog = catalog(both.kubernetes.client, both.svcnet.client)
        self.lasted: Counter[tuple[str, str, str]] = Counter()

        for namespace in (*NAMESPACES, GUARDED):
            both.ask("POST", "/api/v1/namespaces", self.catalog["namespaces"].object(namespace, {}))
            accounts = self.catalog["serviceaccounts"]
            for name in (*ACCOUNTS, "default"):
                both.ask("POST", accounts.path(namespace), accounts.object(name, {}))

        both.kubernetes.start_aggregation()
        both.programs.until("kube-controller-manager-aggregation", "the default roles are aggregated", self.is_aggregated)

    def is_aggregated(self) -> bool:
        """The rules of `view` reach `admin` last, through `edit`."""
        rules = self.both.kubernetes.client.ask("GET", f"/apis/{RBAC}/v1/clusterroles/admin").body.get("rules") or []
        return any("pods/log" in rule.get("resources", ()) for rule in rules)

    def case(self, seed: str) -> Case:
        number = int(seed.split()[-1])
        return tuple(SUBJECTS[number % len(SUBJECTS)](Random(seed), self.catalog))

    def play(self, case: Case, counts: Counter[str]) -> Comparisons:
        written: set[str] = set()
        try:
            for request in map(Request.parse, case):
                replies, differences = self.send(request, written)
                is_allowed = verdict.succeeded(request, replies[0])
                counts["requests that Kubernetes allowed" if is_allowed else "that it refused"] += 1
                yield differences
        finally:
            self.clean_up(written)

    def send(self, request: Request, written: set[str]) -> tuple[list[Reply], list[Difference]]:
        """A write is carried out only if both servers accept its dry run, so that they keep the same objects."""
        if not request.has_effect:
            return self.settled(request)
        replies, differences = self.settled(replace(request, url=dry(request.url)))
        if differences or not all(reply.accepted for reply in replies):
            return replies, differences

        written.add(f"{request.path}/{request.body['metadata']['name']}" if request.verb == "create" else request.path)
        replies = [server.send(request) for server in self.servers]
        return replies, verdict.compare(request, *replies)

    def settled(self, request: Request) -> tuple[list[Reply], list[Difference]]:
        """Repeats a request without effect until the servers agree or the timeout expires."""
        start, pause = time.monotonic(), 0.005
        while True:
            replies = [server.send(request) for server in self.servers]
            differences = verdict.compare(request, *replies)
            differences = [self.with_context(request, found).given(*self.facts(request)) for found in differences]
            if self.both.table.explains(self.name, differences):
                return replies, differences

            sort = differences[0].sort
            timeout = SETTLE_TIMEOUT if self.lasted[sort] < 2 else SETTLE_TIMEOUT_CONFIRMED
            if time.monotonic() > start + timeout * slowness():
                self.lasted[sort] += 1
                return replies, differences
            time.sleep(pause)
            pause = min(2 * pause, timeout / 4)

    def facts(self, request: Request) -> Iterator[str]:
        caller = request.impersonated or request.caller
        if request.namespace == "kube-node-lease":
            yield facts.NODE_LEASES
        if request.verb in REVIEWS and (request.body or {}).get("name") != caller.user.removeprefix(NODE_PREFIX):
            yield facts.OTHER_NAME

        verb, _, resource = request.action.partition(" ")
        if analogous := ANALOGOUS.get(resource.partition("/")[0].partition(".")[2]):
            attributes = analogous | {"verb": verb.replace("apply", "patch"), "namespace": request.namespace}
            review = Request(caller, None, "review", "", attributes)
            if verdict.succeeded(review, self.servers[0].send(review)):
                yield facts.HAS_ANALOGOUS_RIGHT

    def with_context(self, request: Request, difference: Difference) -> Difference:
        """Adds kube-apiserver's decision on `create` to a WebSocket request, so that intended.toml can require it."""
        if request.verb != "get" or request.action not in WEBSOCKETS:
            return difference
        post = replace(request, verb="create")
        decision = "refuses" if verdict.is_unauthorized(post, self.servers[0].send(post)) else "authorizes"
        return replace(difference, reference=f"{difference.reference}; it {decision} create")

    def clean_up(self, written: set[str]) -> None:
        for path in sorted(written):
            if path == f"/api/v1/namespaces/{GUARDED}":
                self.both.ask("PATCH", path, {"metadata": {"labels": pod_security.NO_LABELS}}, MERGE)
                continue
            self.both.ask("DELETE", f"{path}?gracePeriodSeconds=0&propagationPolicy=Background")
            if "/persistentvolume" in path or "/volumeattributesclasses" in path:
                # The controllers that remove their protection finalizers do not run.
                self.both.ask("PATCH", path, {"metadata": {"finalizers": None}}, MERGE)
