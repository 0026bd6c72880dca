"""Random CustomResourceDefinitions, valid and invalid, and every kind of request for their objects."""

import itertools
from collections import Counter
from random import Random

from ..both import Both
from ..case import Case, Comparisons, Json, Step
from ..custom import circumstances, definitions, emptied, schemas
from ..custom.answers import compare
from ..custom.served import Answers, Served

SELECTORS = ("spec.color=red", "spec.color!=a", "spec.color=", "spec.replicas=1", "spec.a=a", "metadata.name=one")
RIVALS = ({"kind": "Rival"}, {"kind": "Widget"}, {"kind": "Rival", "shortNames": ["wd", "widgets", "free"]})
# Steps that concern the definition. All others are requests for objects.
ABOUT_DEFINITION = ("define", "attempt", "redefine", "rival", "status", "discover", "openapi", "undefine")


class Custom:
    name = "custom"

    def __init__(self, both: Both) -> None:
        self.both = both
        # Each play has a group of its own, so that it need not wait for the deletion of the previous definition.
        self.numbers = itertools.count(10**6)

    def case(self, seed: str) -> Case:
        random = Random(seed)
        spec = definitions.spec(random)
        steps = [Step("attempt", "", definitions.mistaken(random, spec)) for _ in range(4)]
        steps += [Step("define", "", spec), Step("status", ""), Step("discover", "")]
        steps += [Step("attempt", "", definitions.mistaken(random, spec)) for _ in range(2)]
        if random.random() < 0.3:
            steps.append(Step("openapi", ""))
        if random.random() < 0.15:
            steps.append(Step("rival", "", random.choice(RIVALS)))

        steps += [write(random, spec, "create", name, faults=0) for name in ("one", "two")]
        # An object without fields is valid under most schemas, so that few of the later requests find nothing.
        steps += [Step("create as A", f"v1/{name}", {}) for name in ("one", "two")]
        steps += [request(random, spec) for _ in range(25)]
        if random.random() < 0.3:
            steps.append(Step("redefine", "", definitions.tightened(random, spec)))
            steps += [request(random, spec) for _ in range(10)]
        if random.random() < 0.1:
            steps += [Step("undefine", ""), Step("define", "", spec), Step("get", "v1")]
        return tuple(steps)

    def play(self, case: Case, counts: Counter[str]) -> Comparisons:
        served = Served(self.both, f"g{next(self.numbers)}.example.com")
        try:
            for number, step in enumerate(case):
                if served.spec is None and step.action not in ("define", "attempt"):
                    continue
                # kube-apiserver reports a conflict although nothing changes: its Scale omits zero.
                if step.action == "apply as S" and step.body == {"spec": {"replicas": 0}} and served.is_scaled_to_zero(step):
                    continue
                is_definition = step.action in ABOUT_DEFINITION
                before = {} if is_definition else circumstances.stored(served, step)
                for answers in about_definition(served, step, number) if is_definition else [served.request(step)]:
                    outcome = "accepted" if answers[0].accepted else "refused"
                    counts[f"{outcome} requests for {'definitions' if is_definition else 'objects'}"] += 1
                    pairs = emptied.per_null(emptied.with_errors_of_update(answers, served, step, before))
                    differences = [each for pair in pairs for each in compare(subject(step), pair, served.group)]
                    if not is_definition:
                        differences = circumstances.explained(differences, served, step, before, answers[0].body)
                    yield differences
                    # Once the servers have stored different objects or owners, later differences are consequences.
                    if any("managedFields" in each.field for each in differences) and "dryRun" not in step.target:
                        return
                    # kube-apiserver drops the owners of the replicas, or moves them to another version.
                    is_scaled = " as S" in step.action and answers[0].accepted
                    if is_scaled and (len(served.versions()) > 1 or served.has_split_owner(step)):
                        return
                    if answers[0].accepted != answers[1].accepted and step.action != "attempt":
                        return
        finally:
            served.close()


def subject(step: Step) -> str:
    """As in `apply status`."""
    subresource = step.target.partition("?")[0].split("/")[2:]
    return " ".join((step.action.partition(" as ")[0], *subresource))


def about_definition(served: Served, step: Step, number: int) -> list[Answers]:
    match step.action:
        case "define":
            return [served.define(step.body)]
        case "attempt":
            return [served.attempt(step.body)]
        case "redefine":
            return [served.redefine(step.body, f"Step {number}")]
        case "rival":
            return [served.rival(step.body)]
        case "status":
            return [served.both.ask("GET", served.url)]
        case "discover":
            paths = ("", *(f"/{version}" for version in served.versions()))
            return [served.both.ask("GET", f"/apis/{served.group}{path}") for path in paths]
        case "openapi":
            return [served.openapi(version) for version in served.versions()]
        case _:
            return [served.undefine()]


def request(random: Random, spec: Json) -> Step:
    version = random.choice(spec["versions"])["name"]
    name = random.choice(("one", "one", "one", "two"))
    choice = random.random()
    if choice < 0.5:
        return write(random, spec, random.choice(("create", "replace", "merge patch", *["apply"] * 4)), name)
    if choice < 0.62:
        return write(random, spec, random.choice(("replace", "merge patch", "apply")), f"{name}/status")
    if choice < 0.7:
        action = random.choice(("replace", "merge patch", "apply"))
        return Step(f"{action} as S", f"{version}/{name}/scale", {"spec": {"replicas": random.choice((0, 2, 5, -1))}})
    if choice < 0.74:
        operation = {"op": random.choice(("add", "replace", "remove")), "path": f"/spec/{random.choice('abc')}"}
        return Step("JSON patch as A", f"{version}/{name}", [operation | {"value": random.choice(("a", 1, None))}])
    if choice < 0.76:
        return Step("delete", random.choice((f"{version}/{name}", f"{version}?labelSelector=q=x")))

    selector = f"?fieldSelector={random.choice(SELECTORS)}"
    below = random.choice(("", selector, selector, f"/{name}", f"/{name}/status", f"/{name}/scale"))
    return Step(random.choice(("get", "table")), version + below)


def write(random: Random, spec: Json, action: str, target: str, faults: float = 0.02) -> Step:
    version = random.choice(spec["versions"])
    parts = version["schema"]["openAPIV3Schema"]["properties"]
    body = {"spec": schemas.fields(random, parts["spec"], faults)}
    if random.random() < (0.9 if target.endswith("/status") else 0.3):
        body["status"] = schemas.fields(random, parts["status"], faults)
    if random.random() < 0.3:
        body["metadata"] = {"labels": {random.choice(("example.com/p", "q")): random.choice("xy")}}
    elif random.random() < 0.05:
        body["metadata"] = {"finalizers": ["example.com/hold"]}

    options = [random.choice(("",) * 7 + ("dryRun=All", "fieldValidation=Strict", "fieldValidation=Ignore"))]
    if action == "apply" and random.random() < 0.5:
        options.append("force=true")
    query = "&".join(option for option in options if option)
    return Step(f"{action} as {random.choice('AABC')}", f"{version['name']}/{target}?{query}".rstrip("?"), body)
