"""Gives the table of intended differences answers that are known to be wrong. It may excuse none of them."""

import itertools
import unittest

from differential import facts
from differential.difference import Difference, fields
from differential.intended import Table
from differential.options import PARTS

FACTS = {value for name, value in vars(facts).items() if name.isupper()}
ACCEPTED = "is accepted by svcnet only"
ALLOWED = "is allowed by svcnet only"
REFUSED = "is refused by svcnet only"
DENIES = "the review denies it"
ALLOWS = "the review allows it"
OWNER = {"f:spec": {"f:replicas": {}, "f:paused": {}}}
V1 = "A Update group.example.com/v1"
FORMAT = "'%s'.format([$ints])"
OPT_MAP = "$optional_string.optMap(s, $int:s=string)"
UNFORMATTABLE = "rule: ERROR: <input>:1:21: error during formatting: string clause can only be used on maps, was given "


def differs(subject, field, expected, svcnet):
    """One field, whose name may contain dots. `...` is a missing field."""
    return fields(subject, *({} if value is ... else {field: value} for value in (expected, svcnet)))


def only(subject, field, what, expected, svcnet):
    return [Difference(subject, field, what, expected, svcnet)]


def record(subject, field, expected, svcnet):
    """As the parts `dns` and `entries` print it."""
    return [Difference(subject, field, "differs", f"{expected!r} for a.cluster.local.", repr(svcnet))]


def causes(subject, expected, svcnet):
    return differs(f"{subject}, refused by both", "causes", expected, svcnet)


def status_conflict(owners, subject="apply status"):
    return only(subject, ".spec.a", ACCEPTED, f"409 Apply failed with 2 conflicts: conflicts with {owners}", "accepts")


def conflicts(*paths):
    return [f'{path}: FieldManagerConflict: conflict with "A"' for path in paths]


def result(template, expected, svcnet):
    """As the part `cel` prints it. A value that cannot be formatted is empty."""
    prefix = 'Invalid value: "object": '
    return only(template, "result", "differs", prefix + expected, f"{prefix}{svcnet} (for the usual object)")


def stored_objects():
    for kind in ("Deployment", "Service", "NetworkPolicy", "EndpointSlice", "ConfigMap"):
        for owners in ({}, {"b Apply": OWNER}, {"a Apply": {"f:spec": {"f:paused": {}}}}, {"a Apply": {}}):
            yield differs(kind, "managedFields", {"a Apply": OWNER}, owners)
        yield differs(kind, "managedFields.a Apply.f:spec", ..., {})
        for generations in ((7, 1), (1, 7), (1, ...)):
            yield differs(kind, "metadata.generation", *generations)
        for value in ({}, [], "", "a", 0, False):
            yield differs(kind, "spec.a", value, ...)
        yield differs(kind, "spec.a", ..., None)
        yield differs(kind, "spec.a", "a", "")
        yield only(kind, "spec.a", ACCEPTED, "422 spec.a: Invalid value", "accepts")
        yield only(kind, "spec.a", REFUSED, "accepts", "422 spec.a: Invalid value")

    yield differs("Deployment", "metadata.generation", 2, 1)
    yield differs("Deployment", "spec.template.spec.automountServiceAccountToken", ..., False)
    yield differs("CronJob", "spec.jobTemplate.spec.backoffLimit", ..., 0)
    yield differs("ServiceCIDR", "metadata.finalizers", ["a.b/c"], ["networking.k8s.io/service-cidr-finalizer"])
    yield differs("ServiceCIDR", "status.conditions", ..., [{"status": "False", "type": "Ready"}])
    yield differs("PersistentVolumeClaim", "metadata.finalizers", ["a.b/c", "kubernetes.io/pvc-protection"], ...)
    yield only("EndpointSlice", "ports[].port", REFUSED, "accepts", "422 ports[0].port: Invalid value: 80: is wrong")
    yield only("EndpointSlice", ".endpoints", REFUSED, "accepts", "409 Apply failed with 1 conflict: .endpoints")
    conflicts = [(".endpoints", "FieldManagerConflict"), (".ports", "FieldManagerConflict")]
    yield causes("EndpointSlice", conflicts, conflicts[:1])


def access_decisions():
    writes = ("create pods/exec", "update nodes", "delete services", "create rolebindings.rbac.authorization.k8s.io")
    reads = ("get secrets", "list configmaps", "get pods/log", "get /metrics")
    for caller, action in itertools.product(("user", "node", "anonymous"), (*writes, *reads)):
        yield only(caller, action, ALLOWED, DENIES, ALLOWS)
        yield only(caller, action, ALLOWED, "403 is forbidden", "accepts")
        yield only(caller, action, REFUSED, "accepts", "403 is forbidden")
    for action in ("update ipaddresspools.metallb.io", "create gatewayclasses.gateway.networking.k8s.io"):
        yield only("user", action, ALLOWED, DENIES, ALLOWS)
        yield only("node", action, ALLOWED, DENIES, ALLOWS)
    yield only("user", "create pods", "has other Pod Security warnings", "['baseline:latest']", "[]")


def custom_resources():
    for action in ("create", "replace", "merge patch", "JSON patch", "apply", "apply status", "replace scale"):
        yield differs(action, "managedFields", {V1: OWNER}, ...)
        yield differs(action, "managedFields", {V1: OWNER}, {V1: {"f:spec": {"f:paused": {}}}})
        yield differs(action, "metadata.generation", 2, 1)
        yield differs(action, "spec.a", "a", ...)
        yield only(action, "spec.a", ACCEPTED, "422 spec.a: Invalid value: failed rule: self > 1", "accepts")
        yield only(action, "spec.a", REFUSED, "accepts", "422 spec.a: Required value")
        yield only(action, "spec", REFUSED, "accepts", "422 failed rule: has(self.a)")
        yield only(action, "", REFUSED, "accepts", "500 failed to convert new object")
        yield only(action, ".status.a", ACCEPTED, "409 Apply failed with 1 conflict: A: .status.a", "accepts")
        yield causes(action, ["spec.a: Required value", "spec.b: Required value"], ["spec.a: Required value"])
        yield causes(action, ["spec.a: Required value"], ['spec.a: Invalid value: "null": a in body must be of type'])
        too_many = "spec.a: FieldValueTooMany: Too many: {}: must have at most 2 items"
        yield causes(action, [too_many.format(3)], [too_many.format(4)])
        yield causes(action, [too_many.format(4)], [too_many.format(0)])
    yield status_conflict('"A": .spec.a', subject="apply")
    yield status_conflict('"A":\n- .spec.a\n- .status.a')
    yield status_conflict('"A" using v1:\n- .spec.a\nconflicts with "B":\n- .status.a')
    yield only("apply status", "", "conflicts in Kubernetes only", f"{CONFLICT}: .spec.a", "500 internal error")
    yield causes("apply status", conflicts(".spec.a", ".status.a", ".status.b"), conflicts(".status.b"))
    yield causes("apply status", conflicts(".spec.a", ".spec.b"), conflicts(".spec.b"))
    yield only("apply status", "", "conflicts in Kubernetes only", f"{CONFLICT}: .metadata.labels", "accepts")
    yield differs("apply status", f"managedFields.{V1}.f:metadata", {"f:labels": {}}, ...)


def expressions():
    refusal = UNFORMATTABLE + "optional_type"
    yield only(FORMAT, "compilation", "differs", UNFORMATTABLE + "net.IP", "nothing")
    yield only(FORMAT, "compilation", "differs", f"{refusal}\nERROR: <input>:1:30: a reason", "nothing")
    yield only(FORMAT, "compilation", "differs", refusal, "rule: ERROR: <input>:1:5: a reason")
    yield only(FORMAT, "compilation", "differs", "nothing", refusal)
    yield result(FORMAT, " = [1]", "")
    for svcnet in (" = [2]", " = []", "no such overload evaluating rule: "):
        yield result(OPT_MAP, " = [1]", svcnet)
    for expected in (" = []", "no such key: a evaluating rule: "):
        yield result(OPT_MAP, expected, "")
    yield result("$optional_int.optFlatMap(x, $optional_int:x=int)", " = [1]", "")
    yield differs("($int + $int)", "result", "= [2]", "= [3]")
    yield differs("($int + $int)", "result", "integer overflow", "= [0]")
    yield differs("($url == $url)", "estimate", "factor of 2.1x", "factor of 1.9x")
    for svcnet in ("nothing", "rule: ERROR: <input>:1:5: another reason"):
        yield only("int($dyn)", "compilation", "differs", "rule: program instantiation failed: a reason", svcnet)
    yield only("int($dyn)", "compilation", "differs", "nothing", "rule: ERROR: <input>:1:5: a reason")


def rules():
    yield only("add rule", "rule", ACCEPTED, "422 rule: program instantiation failed: integer overflow", "accepts")
    expected = "rule: FieldValueInvalid: program instantiation failed: integer overflow"
    yield causes("add rule", [expected], ["rule: FieldValueInvalid: compilation failed: ERROR: <input>:1:5: other"])
    yield from custom_resources()


def intercepted_requests():
    for subject in ("create configmaps", "delete namespaces", "merge patch deployments/scale"):
        yield only(subject, "", ACCEPTED, "422 denied request", "accepts")
        yield only(subject, "", REFUSED, "accepts", "500 failed calling webhook")
        yield differs(subject, "warnings", ["Validation failed"], [])
        yield differs(subject, "reason", "Forbidden", "BadRequest")
        yield differs(subject, "code", 403, 400)
        yield differs(subject, "calls", "m0a m1a m0a", "m0a m1a")
        yield differs(subject, "reviews[].request.oldObject", {"kind": "ConfigMap"}, None)
        yield differs(subject, "object.metadata.labels", {"mutated": "yes"}, ...)


def controlled_objects():
    for kind in ("EndpointSlice", "Endpoints", "Deployment", "Job", "Pod"):
        yield only(kind, "", "exists in Kubernetes only", "a", "nothing")
        yield only(kind, "", "exists in svcnet only", "nothing", "a")
        yield differs(kind, "endpoints[].conditions.ready", False, True)
        yield differs(kind, "status.readyReplicas", ..., 0)
        yield differs(kind, "labels", None, {})
    yield differs("Job", "status.startTime", ..., "(a time)")
    yield differs("Job", "status.completionTime", "(a time)", ...)


def progress(*reasons):
    return differs("Deployment", "status.condition Progressing", *(["True", reason] for reason in reasons))


def failed_nodes():
    yield from controlled_objects()
    for kind, statuses in itertools.product(("Node", "Pod"), itertools.permutations(("True", "False", "Unknown"), 2)):
        yield differs(kind, "condition Ready.status", *statuses)
    yield differs("Node", "condition Ready.reason", "NodeStatusUnknown", "KubeletReady")
    yield differs("Node", "taints", "node.kubernetes.io/unreachable:NoExecute", "")
    yield differs("Pod", "condition Ready.reason", "PodFailed", "NodeNotReady")
    yield differs("Pod", "deletionGracePeriodSeconds", None, 30)
    yield progress("ReplicaSetUpdated", "DeploymentPaused")
    yield progress("NewReplicaSetAvailable", "ProgressDeadlineExceeded")


def addresses():
    for why in ("it is in no pool", "another Service has it", "its pool excludes the namespace"):
        what = "has an address that it may not have"
        yield only("LoadBalancer Service", "", what, "as MetalLB documents", f"a: {why}")


def dns_answers():
    names = ("a name", "a Service", "a headless Service", "an ExternalName Service", "an endpoint of a Service")
    address = "a.cluster.local. A 10.0.0.1"
    for kind, name in itertools.product(("A", "AAAA", "SRV", "PTR", "TXT"), (*names, "the zone", "dns-version")):
        subject = f"{kind} of {name}"
        yield record(subject, "answer", [address], [])
        yield record(subject, "answer", [], [address])
        yield record(subject, "answer", [address, "a. PTR h1.a."], ["a. PTR h2.a."])
        yield record(subject, "additional", [address], ["a.cluster.local. A 10.0.0.2", address])
        yield record(subject, "code", "NOERROR", "SERVFAIL")
        yield record(subject, "code", "NOERROR", "no answer")
        if kind != "TXT" or name in ("the zone", "dns-version"):
            yield record(subject, "code", "NOERROR", "NXDOMAIN")
        if name != "dns-version":
            yield record(subject, "code", "NXDOMAIN", "NOERROR")


def connections():
    frontends = ("ClusterIP", "node port", "external IP", "LoadBalancer address (VIP)")
    notes = ("", " (Local, no ready pod here)")
    places = ("from a pod", "from the node", "from outside")
    for frontend, note, protocol, place in itertools.product(frontends, notes, ("TCP", "UDP"), places):
        subject = f"{frontend}{note}, {protocol} over IPv4, {place}"
        for client in ("1.2.3.4", "10.1.0.11", "10.1.1.10, 1.2.3.4", "10.0.0.100", ""):
            yield differs(subject, "client address", "10.1.0.1", client)
        yield differs(subject, "client address", "10.1.1.10", "10.1.0.1")
        for answers in ("", "no answer", "refused", "10.1.0.11"):
            yield differs(subject, "answers", "10.1.0.10", answers)
        yield differs(subject, "answers", "no answer", "10.1.0.10")


def placements():
    yield only("node", "", "is feasible in svcnet only", "1 feasible<a>", "bound to b")
    yield only("node", "", "is feasible in Kubernetes only", "1 feasible<a>", "on a: 1 Too many pods")
    yield only("pending pod", "", "is not placed after a change", "1 feasible<a>", "pending")


def policy_verdicts():
    yield only("connection", "", ALLOWED, "denied", "a to b, TCP 80")
    yield only("connection", "", "is denied by svcnet only", "allowed", "a to b, TCP 80")


# These are wrong whatever the part has established.
WRONG = {
    "api": stored_objects,
    "apply": stored_objects,
    "authorization": access_decisions,
    "custom": custom_resources,
    "cel": expressions,
    "rules": rules,
    "admission": intercepted_requests,
    "webhooks": intercepted_requests,
    "scheduler": placements,
    "endpoints": controlled_objects,
    "workloads": controlled_objects,
    "nodes": failed_nodes,
    "loadbalancer": addresses,
    "dns": dns_answers,
    "entries": dns_answers,
    "proxy": connections,
    "policy": policy_verdicts,
}
CONFLICT = "409 Apply failed with 1 conflict: A"
TOO_MANY = "spec.a: FieldValueTooMany: Too many: {}: must have at most 2 items"
NULL_MAP = '422 Widget "one" is invalid: spec.a: Invalid value: "null": spec.a in body must be of type object: "null"'
# These are intended with the fact, and wrong without it.
CONDITIONAL = (
    ("nodes", facts.ROLLING_OUT, progress("NewReplicaSetAvailable", "ReplicaSetUpdated")),
    ("workloads", facts.SUSPENDED, differs("Job", "status.startTime", "(a time)", ...)),
    ("api", facts.SENT, differs("NetworkPolicy", "spec.ingress", ..., [])),
    ("api", facts.SENT, differs("Deployment", "spec.paused", ..., False)),
    ("api", facts.SENT_EMPTY, differs("Deployment", "metadata.generation", 1, 2)),
    ("api", facts.IDLE_WRITE, differs("NetworkPolicy", "metadata.generation", 2, 1)),
    ("apply", facts.NO_CONDITIONS, only("EndpointSlice", ".endpoints", ACCEPTED, CONFLICT, "accepts")),
    *(
        ("authorization", facts.HAS_ANALOGOUS_RIGHT, only("user", action, ALLOWED, DENIES, ALLOWS))
        for action in (
            *("get gateways.gateway.networking.k8s.io", "create httproutes.gateway.networking.k8s.io"),
            *("list pods.metrics.k8s.io", "delete events.events.k8s.io"),
        )
    ),
    ("authorization", facts.NODE_LEASES, only("node", "get leases.coordination.k8s.io", ALLOWED, DENIES, ALLOWS)),
    ("authorization", facts.OTHER_NAME, only("node", "update nodes/status", REFUSED, ALLOWS, DENIES)),
    ("custom", facts.MISMATCH, differs("replace", "managedFields", ..., {V1: OWNER})),
    ("custom", facts.OTHER_VERSION, differs("replace", f"managedFields.{V1}.f:status", ..., {})),
    ("custom", facts.OTHER_VERSION, differs("replace status", f"managedFields.{V1}.f:spec", ..., {})),
    ("custom", facts.SPEC_IN_OTHER_VERSIONS, status_conflict('"A" using v1: .spec.a')),
    ("custom", facts.SPEC_IN_OTHER_VERSIONS, status_conflict('"A":\n- .spec.a\n- .spec.b')),
    ("custom", facts.SPEC_IN_OTHER_VERSIONS, causes("apply status", conflicts(".spec.a", ".status.a"), conflicts(".status.a"))),
    ("cel", facts.OPTIONAL_ITEM, only(FORMAT, "compilation", "differs", UNFORMATTABLE + "optional_type", "nothing")),
    ("cel", facts.NESTED_OPTIONAL, result(OPT_MAP, " = [1]", "")),
    ("custom", facts.MISMATCH, only("apply", "", ACCEPTED, "500 .spec.b: expected list, got &{1}", "accepts")),
    ("custom", facts.SENT_UNKNOWN, causes("apply", [TOO_MANY.format(4)], [TOO_MANY.format(3)])),
    ("custom", facts.SENT_NULL, only("apply", "a", ACCEPTED, 'Invalid value: "null": a in body must be of type', "")),
    ("dns", facts.NO_NAME, record("TXT of a Service", "code", "NOERROR", "NXDOMAIN")),
    ("entries", facts.NO_NAME, record("TXT of a name", "code", "NOERROR", "NXDOMAIN")),
)


class Intended(unittest.TestCase):
    def setUp(self):
        self.table = Table()

    def assert_reported(self, part, differences, known):
        self.assertTrue(differences)
        for difference in differences:
            with self.subTest(part=part, difference=difference):
                row = self.table.row(part, difference.given(*known))
                self.assertIsNone(row and row.reason)

    def test_no_wrong_answer_of_any_part_is_excused(self):
        for part in PARTS:
            for differences in WRONG[part]():
                self.assert_reported(part, differences, FACTS)

    def test_a_row_with_a_fact_excuses_nothing_without_it(self):
        for part, fact, differences in CONDITIONAL:
            self.assert_reported(part, differences, FACTS - {fact})
            with self.subTest(part=part, differences=differences):
                self.assertTrue(self.table.explains(part, [difference.given(fact) for difference in differences]))

    def test_an_emptied_map_excuses_only_its_own_error(self):
        (difference,) = only("apply", "spec.a", ACCEPTED, NULL_MAP, "accepts")
        self.assertTrue(self.table.explains("custom", [difference.given(facts.OMITTED)]))
        self.assert_reported("custom", [difference], set())
        for action, expected in (("replace", NULL_MAP), ("apply", f"{NULL_MAP}, spec.b: Required value]")):
            self.assert_reported("custom", only(action, "spec.a", ACCEPTED, expected, "accepts"), {facts.OMITTED})

    def test_quotes_do_not_make_equal_reasons_differ(self):
        expected = ["rule: InternalError: program instantiation failed: not a 'bool'"]
        prefix = 'rule: FieldValueInvalid: "a": compilation failed: ERROR: <input>:1:5: '
        self.assertTrue(self.table.explains("rules", causes("add rule", expected, [prefix + "not a 'bool'"])))
        self.assert_reported("rules", causes("add rule", expected, [prefix + "not a 'string'"]), FACTS)

    def test_each_row_has_a_part_a_place_an_answer_and_a_known_fact(self):
        for row in self.table.rows:
            with self.subTest(reason=row.reason):
                self.assertLessEqual(set(row.part.split("|")), set(PARTS))
                self.assertTrue(row.where and row.what)
                self.assertIn(row.given, FACTS | {""})
