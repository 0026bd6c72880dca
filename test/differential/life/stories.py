"""Random workloads, and what happens to their nodes. The steps are valid in any order."""

from random import Random

from ..case import Case, Json, Step
from . import taints

FAILING = ("a", "b")
# It keeps the cluster from failing as a whole, which would suspend evictions.
STEADY = "steady"
SCALABLE = ("Deployment", "ReplicaSet", "ReplicationController", "StatefulSet")
WORKLOADS = (*SCALABLE, "DaemonSet", "Job", "Pod")

HOUR = 3600
CLOCK_OFFSETS = (0, 2 * HOUR, -2 * HOUR, 400 * 24 * HOUR, -4000 * 24 * HOUR)
MAINTENANCE = "example.com/maintenance"


def story(random: Random) -> Case:
    kinds = random.sample(WORKLOADS, 3)
    steps = [set_clock(random, node) for node in FAILING if random.random() < 0.5]
    steps += [Step("create", kind, workload(random, kind)) for kind in kinds]
    if guarded := [kind for kind in kinds if kind in SCALABLE]:
        budget = {random.choice(("minAvailable", "maxUnavailable")): random.choice((1, 2, "50%"))}
        steps.append(Step("protect", guarded[0], budget))

    # The episodes overlap, and each keeps its order.
    episodes = [episode(random, random.choice(FAILING)) for _ in range(3)] + [changes(random, kinds)]
    while episodes := [rest for rest in episodes if rest]:
        steps.append(random.choice(episodes).pop(0))
    return tuple(steps)


def set_clock(random: Random, node: str) -> Step:
    return Step("set the clock of", node, random.choice(CLOCK_OFFSETS))


def episode(random: Random, node: str) -> list[Step]:
    def step(action: str, body: Json = None) -> Step:
        return Step(action, node, body)

    def conditions() -> Step:
        names = random.sample(("Ready", *taints.PROBLEMS, "KernelDeadlock"), random.randint(1, 3))
        statuses = ("True", "True", "False", "Unknown")
        return step("report", {name: random.choice(statuses[1:3] if name == "Ready" else statuses) for name in names})

    off, recover, not_ready = step("power off"), step("recover"), step("report", {"Ready": "False"})
    effect = random.choice(("NoSchedule", "NoExecute", "NoExecute"))
    choices = (
        [conditions(), conditions()],
        [conditions(), step("disconnect"), recover],
        [not_ready, random.choice((off, conditions())), recover],
        [step("disconnect"), step("renew the Lease of"), recover],
        [off, set_clock(random, node), step("renew the Lease of"), not_ready, recover],
        [step("reboot"), recover],
        [step("post only the status of"), step("delete the Lease of"), random.choice((off, recover))],
        [step("delete the Lease of"), set_clock(random, node)],
        [step("cordon"), step("evict a pod of"), step("evict a pod of"), step("uncordon")],
        [step("taint", f"{MAINTENANCE}:{effect}"), step("untaint")],
        [off, step("taint", f"{taints.OUT_OF_SERVICE}:NoExecute"), step("untaint"), recover],
        [random.choice((off, step("cordon"))), step("delete"), recover],
    )
    return random.choice(choices)


def changes(random: Random, kinds: list[str]) -> list[Step]:
    steps = [Step("scale", kind, random.randint(1, 5)) for kind in kinds if kind in SCALABLE]
    steps += [Step("roll out", kind, "v2") for kind in kinds if kind in ("Deployment", "StatefulSet", "DaemonSet")]
    return random.sample(steps, min(len(steps), 2))


def tolerating(seconds: int | None) -> list[Json]:
    """The same time for both failures: when one taint replaces the other, Kubernetes keeps the first deadline."""
    limit = {} if seconds is None else {"tolerationSeconds": seconds}
    return [{"key": key, "operator": "Exists", "effect": "NoExecute"} | limit for key in taints.FAILURES.values()]


def workload(random: Random, kind: str) -> Json:
    """Additions to the spec of the workload and of its pods."""
    tolerations = ([], [], tolerating(0), tolerating(taints.BRIEF), tolerating(None), [{"operator": "Exists"}])
    pod: Json = {"tolerations": random.choice(tolerations)}
    spec: Json = {"replicas": random.randint(2, 4)} if kind in SCALABLE else {}
    if kind not in ("Job", "Pod") and random.random() < 0.2:
        # Only the clock of a node can make such a pod available during a case.
        spec["minReadySeconds"] = HOUR

    match kind:
        case "Deployment":
            spec["strategy"] = {"type": random.choice(("RollingUpdate", "RollingUpdate", "Recreate"))}
            spec["progressDeadlineSeconds"] = 2 * HOUR
        case "StatefulSet":
            spec["podManagementPolicy"] = random.choice(("OrderedReady", "Parallel"))
        case "DaemonSet":
            # With a lower limit, Kubernetes chooses the nodes in the order of a Go map.
            spec["updateStrategy"] = {"rollingUpdate": {"maxUnavailable": len(FAILING) + 1}}
            pod["hostNetwork"] = random.random() < 0.3
        case "Job":
            spec |= {"parallelism": 2, "completions": 2, "backoffLimit": random.choice((0, 1, 6))}
            spec["completionMode"] = random.choice(("Indexed", "NonIndexed"))
            ignore = {"rules": [{"action": "Ignore", "onPodConditions": [{"type": "DisruptionTarget"}]}]}
            spec |= random.choice(({}, {"podReplacementPolicy": "Failed"}, {"podFailurePolicy": ignore}))
        case "Pod":
            pod["restartPolicy"] = random.choice(("Always", "Never"))
    return {"spec": spec, "pod": pod}


def basic(kinds: tuple[str, ...], tolerations: list[Json], *steps: Step) -> Case:
    """The first pod of each workload runs on node `a`, whose clock is ahead."""
    created = (Step("create", kind, {"pod": {"tolerations": tolerations}}) for kind in kinds)
    return (Step("set the clock of", "a", 2 * HOUR), *created, *steps)


def on_a(*actions: str) -> list[Step]:
    return [Step(action, "a") for action in actions]


DISK_FULL = Step("report", "a", {"DiskPressure": "True"})
# The first cases of every seed. Each waits for at most one grace period, so that they suit a short run.
BASIC = (
    basic(("Deployment", "DaemonSet"), [], *on_a("power off", "renew the Lease of", "reboot", "recover")),
    basic(("StatefulSet", "ReplicaSet"), tolerating(0), DISK_FULL, *on_a("disconnect", "recover")),
    basic(("ReplicationController",), [], *on_a("post only the status of", "cordon", "evict a pod of", "uncordon")),
    basic(("Job", "Pod"), [], *on_a("reboot", "recover")),
)
