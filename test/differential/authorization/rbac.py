"""Cases about RBAC: rules, the default roles, aggregation, escalation prevention and impersonation."""

from random import Random

from ..case import Json, Step
from .request import ACCOUNTS, ADMIN, ANONYMOUS, NAMESPACES, Caller, account, dry, node
from .resources import CONTENTS, NAMES, RBAC, VERBS, Catalog, Resource, ask, names

ROBOT = account(NAMESPACES[0], ACCOUNTS[0])
CALLERS = ("alice", "alice,dev", "bob,dev,ops", ROBOT, account(NAMESPACES[1], ACCOUNTS[0]), account(NAMESPACES[0], ACCOUNTS[1]))
ROLES = ("role-1", "role-2", "role-3")
USER_ROLES = ("view", "edit", "admin", "cluster-admin")
SYSTEM_ROLES = (
    *("system:auth-delegator", "system:basic-user", "system:discovery", "system:kubelet-api-admin", "system:monitoring"),
    *("system:public-info-viewer", "system:service-account-issuer-discovery"),
    *("system:controller:horizontal-pod-autoscaler", "system:kube-controller-manager"),
    *("system:persistent-volume-provisioner", "system:volume-scheduler"),
)
SPECIAL_VERBS = ("bind", "escalate", "impersonate", "use", "*")
PATHS = ("/api", "/apis/apps/v1", "/healthz", "/livez/ping", "/metrics", "/openapi/v3", "/openid/v1/jwks", "/readyz", "/version")
PATH_RULES = (*PATHS, "*", "/*", "/metrics/*", "/met*", "/openid/*", "/custom", "/custom/*")
AGGREGATED = "example.com/aggregate"


def rules_case(random: Random, catalog: Catalog) -> list[Step]:
    """Roles and requests share a few resources and callers. Otherwise nearly every request would be refused."""
    resources = focus(random, catalog)
    callers = random.sample((*CALLERS, node("edge-1")), 2)
    steps = objects(resources)

    for name in ROLES:
        rules = [rule(random, resources) for _ in range(random.randint(1, 3))]
        steps += grant(random, catalog, name, rules, callers)
    steps += [request(random, resources, random.choice(callers)) for _ in range(25)]

    # PUT and apply create a missing object, for which `update` and `patch` are not enough.
    target = resources[0]
    verbs = random.choice((["update", "patch"], ["patch"], ["update"], ["create", "patch"], ["create", "update"]))
    steps += grant(
        random, catalog, "writer", [{"apiGroups": [target.group], "resources": [target.plural], "verbs": verbs}], callers
    )
    for verb in ("apply", "update"):
        steps += [target.write(callers[0], verb, NAMESPACES[0], name, CONTENTS[target.key], is_dry=True) for name in NAMES]

    # Rights must also disappear.
    written = random.choice([step for step in steps if step.action == f"{ADMIN} create" and RBAC in step.target])
    steps.append(Step(f"{ADMIN} delete", f"{written.target}/{written.body['metadata']['name']}"))
    return steps + [request(random, resources, random.choice((*callers, ANONYMOUS))) for _ in range(10)]


def default_roles_case(random: Random, catalog: Catalog) -> list[Step]:
    caller = random.choice(CALLERS)
    resources = focus(random, catalog)
    steps = objects(resources)

    name = random.choice(USER_ROLES if random.random() < 0.75 else SYSTEM_ROLES)
    namespace = random.choice(("", NAMESPACES[0]))
    steps.append(bind(catalog, ADMIN, "create", namespace, "default-role", ("ClusterRole", name), [subject(random, caller)]))
    if random.random() < 0.5:
        labels = {f"{RBAC}/aggregate-to-{random.choice(USER_ROLES[:3])}": random.choice(("true", "true", "false"))}
        steps.append(
            role(catalog, ADMIN, "create", "", ROLES[0], {"metadata": {"labels": labels}, "rules": [rule(random, resources)]})
        )

    everything = list(catalog.values())
    return steps + [request(random, random.choice((resources, everything, everything)), caller) for _ in range(50)]


def aggregation_case(random: Random, catalog: Catalog) -> list[Step]:
    caller = random.choice(CALLERS)
    resources = [catalog[key] for key in random.sample(sorted(CONTENTS), len(ROLES))]

    def labels() -> dict[str, Json]:
        return {"labels": {AGGREGATED: random.choice(("a", "b", "c"))}}

    # `outer` may select `inner`. There is no cycle: in one, Kubernetes keeps rules after their source is gone.
    inner = {"matchLabels": {AGGREGATED: "a"}}
    outer = {"matchExpressions": [{"key": AGGREGATED, "operator": "In", "values": random.sample(("b", "c", "inner"), 2)}]}
    contents: dict[str, dict[str, Json]] = {}
    for name, resource in zip(ROLES, resources, strict=True):
        # One whole resource per role, so that each verdict depends on the aggregation alone.
        rules = [{"apiGroups": [resource.group], "resources": [resource.plural], "verbs": ["*"]}]
        contents[name] = {"metadata": labels(), "rules": rules}
    contents["inner"] = {"metadata": {"labels": {AGGREGATED: "inner"}}, "aggregationRule": {"clusterRoleSelectors": [inner]}}
    contents["outer"] = {"aggregationRule": {"clusterRoleSelectors": [outer]}}
    # Not `create`: kube-controller-manager's last update of an aggregated role may bring it back after an earlier case.
    steps = [role(catalog, ADMIN, "apply", "", name, content) for name, content in contents.items()]
    random.shuffle(steps)

    reference = ("ClusterRole", random.choice(("inner", "outer", "outer")))
    steps.append(
        bind(catalog, ADMIN, "create", random.choice(("", "", NAMESPACES[0])), "sum", reference, [subject(random, caller)])
    )
    for _ in range(2):
        steps += [request(random, resources, caller) for _ in range(10)]
        steps.append(role(catalog, ADMIN, "patch", "", random.choice(ROLES), {"metadata": labels()}))
    return steps + [request(random, resources, caller) for _ in range(10)]


def escalation_case(random: Random, catalog: Catalog) -> list[Step]:
    """A caller who may write roles and bindings tries to grant rights, some of which it holds."""
    caller = random.choice(CALLERS)
    resources = focus(random, catalog)
    held = [rule(random, resources) for _ in range(3)]
    plurals = ["roles", "rolebindings", "clusterroles", "clusterrolebindings"]
    writer = [
        {"apiGroups": [RBAC], "resources": plurals, "verbs": random.sample(("create", "update", "patch"), random.randint(2, 3))}
    ]
    if random.random() < 0.5:
        special = {"apiGroups": [RBAC], "resources": some(random, plurals), "verbs": some(random, ["bind", "escalate"])}
        writer.append(special | ({"resourceNames": some(random, [*ROLES, "view"])} if random.random() < 0.5 else {}))
    steps = grant(random, catalog, "writer", writer, [caller]) + grant(random, catalog, "held", held, [caller])
    if random.random() < 0.3:
        reference = ("ClusterRole", random.choice(USER_ROLES))
        steps.append(
            bind(catalog, ADMIN, "create", random.choice(("", NAMESPACES[0])), "more", reference, [subject(random, caller)])
        )

    for _ in range(20):
        writing = random.choice((ADMIN, caller, caller, caller, caller))
        verb = random.choice(("create", "create", "update", "patch", "apply"))
        namespace = random.choice(("", "", NAMESPACES[0], NAMESPACES[0], NAMESPACES[1]))
        name = random.choice(ROLES)
        if random.random() < 0.5:
            content: dict[str, Json] = {
                "rules": [near(random, random.choice(held), resources) for _ in range(random.randint(1, 2))]
            }
            steps.append(role(catalog, writing, verb, namespace, name, content))
            if random.random() < 0.15:
                content = {"aggregationRule": {"clusterRoleSelectors": [{"matchLabels": {AGGREGATED: "a"}}]}}
                steps.append(catalog[f"clusterroles.{RBAC}"].write(caller, verb, "", name, content, is_dry=True))
        else:
            kind = "Role" if namespace and random.random() < 0.5 else "ClusterRole"
            target = random.choice((*ROLES, "held", *(USER_ROLES if kind == "ClusterRole" else ())))
            subjects = [subject(random, random.choice((caller, "carol")))]
            steps.append(bind(catalog, writing, verb, namespace, f"{kind.lower()}-{target}", (kind, target), subjects))
    return steps + [request(random, resources, caller) for _ in range(5)]


def impersonation_case(random: Random, catalog: Catalog) -> list[Step]:
    candidates = {
        ("", "users"): ["alice", "bob", "system:node:edge-1", ROBOT],
        ("", "groups"): ["dev", "ops", "system:masters", "system:nodes"],
        ("", "serviceaccounts"): list(ACCOUNTS),
        ("authentication.k8s.io", "uids"): ["1", "2"],
        ("authentication.k8s.io", "userextras/scopes"): ["read", "write"],
    }
    rules = []
    for (group, plural), known in candidates.items():
        if random.random() < 0.15:
            continue
        allowed = {
            "apiGroups": [group],
            "resources": [plural],
            "verbs": [random.choice(("impersonate", "impersonate", "*"))],
        }
        rules.append(allowed | ({"resourceNames": some(random, known)} if random.random() < 0.3 else {}))
    steps = grant(random, catalog, "impersonator", rules, [ROBOT], cluster_wide=0.8)
    steps.append(
        bind(catalog, ADMIN, "create", "", "viewers", ("ClusterRole", "view"), [subject(random, random.choice(CALLERS))])
    )
    if random.random() < 0.3:
        steps.append(bind(catalog, ADMIN, "create", NAMESPACES[0], "editor", ("ClusterRole", "edit"), [subject(random, ROBOT)]))

    whoami = catalog["selfsubjectreviews.authentication.k8s.io"]
    for _ in range(25):
        target = random.choice(
            (*CALLERS, "alice", "bob", "bob,system:masters", node("edge-1"), "system:anonymous", f"{ROBOT},dev")
        )
        target += (
            random.choice((",uid=1", ",scopes=read", ",scopes=read,scopes=write", ",other=a")) if random.random() < 0.3 else ""
        )
        caller = f"{ROBOT} as {target}"
        if random.random() < 0.5:
            steps.append(Step(f"{caller} create", dry(whoami.path("")), whoami.object("", {})))
        else:
            steps.append(Step(f"{caller} list", catalog[random.choice(("configmaps", "secrets"))].path(NAMESPACES[0])))
    return steps


def focus(random: Random, catalog: Catalog) -> list[Resource]:
    """Two resources that requests can write, with their subresources, and two of any kind."""
    parents = [
        random.choice(sorted(CONTENTS)),
        random.choice(("pods", "nodes", "serviceaccounts", "secrets", "deployments.apps")),
    ]
    related = [resource for resource in catalog.values() if resource.parent_key in parents and resource.subresource]
    return [
        *(catalog[key] for key in parents),
        *random.sample(related, min(2, len(related))),
        *random.sample(list(catalog.values()), 2),
    ]


def objects(resources: list[Resource]) -> list[Step]:
    # Without a namespace controller, a namespace could not be deleted afterwards.
    stored = sorted({resource for resource in resources if resource.key in CONTENTS and resource.key != "namespaces"})
    return [resource.write(ADMIN, "create", NAMESPACES[0], NAMES[0], CONTENTS[resource.key]) for resource in stored]


def some(random: Random, values: list[str]) -> list[str]:
    return random.sample(values, random.randint(1, min(2, len(values))))


def rule(random: Random, resources: list[Resource]) -> dict[str, Json]:
    if random.random() < 0.1:
        return {"nonResourceURLs": some(random, list(PATH_RULES)), "verbs": [random.choice(("get", "get", "post", "*"))]}

    chosen = random.sample(resources, random.randint(1, 3))
    spellings = []
    for resource in chosen:
        wildcards = ["*", f"{resource.plural}/*", f"*/{resource.subresource or 'status'}"]
        spellings.append(resource.in_rule if random.random() < 0.8 else random.choice(wildcards))
    found = {
        "apiGroups": ["*"] if random.random() < 0.15 else sorted({resource.group for resource in chosen}),
        "resources": spellings,
        "verbs": ["*"] if random.random() < 0.25 else random.sample((*VERBS, "use"), random.randint(1, 5)),
    }
    if random.random() < 0.25:
        found["resourceNames"] = some(random, [*names(chosen[0]), "*"])
    return found


def near(random: Random, held: dict[str, Json], resources: list[Resource]) -> dict[str, Json]:
    """A rule that `held` covers, or one that differs from such a rule in one field."""
    found = {field: some(random, values) for field, values in held.items()}
    field = random.choice(sorted(found))
    match random.randrange(7):
        case 0:
            found[field] = ["*"]
        case 1:
            found[field] = rule(random, resources).get(field, found[field])
        case 2:
            found.pop("resourceNames", None)
        case 3 if "resources" in found:
            found["resourceNames"] = [random.choice(NAMES)]
    return found


def subject(random: Random, caller: str) -> dict[str, str]:
    """Mostly one that matches the caller."""
    parsed = Caller.parse(caller)
    options = [{"kind": "User", "name": parsed.user}, {"kind": "Group", "name": random.choice(parsed.authenticated_groups)}]
    if parsed.user.startswith("system:serviceaccount:"):
        namespace, name = parsed.user.split(":")[2:]
        options.append({"kind": "ServiceAccount", "name": name, "namespace": namespace})
    near_misses = [{"kind": "Group", "name": parsed.user}, {"kind": "User", "name": "dev"}, {"kind": "User", "name": "*"}]
    return random.choice(options if random.random() < 0.92 else near_misses)


def grant(
    random: Random, catalog: Catalog, name: str, rules: list[dict[str, Json]], callers: list[str], cluster_wide: float = 0.55
) -> list[Step]:
    """A Role or ClusterRole, and a binding for it. `cluster_wide` is the probability of a ClusterRoleBinding."""
    namespace = "" if random.random() < cluster_wide else random.choice((NAMESPACES[0], *NAMESPACES))
    is_role = bool(namespace) and random.random() < 0.5 and not any("nonResourceURLs" in one for one in rules)
    subjects = [subject(random, caller) for caller in callers]
    if namespace and random.random() < 0.2:
        # Its namespace defaults to that of the binding.
        subjects.append({"kind": "ServiceAccount", "name": ACCOUNTS[0]})

    steps = [
        role(catalog, ADMIN, "create", namespace if is_role else "", name, {"rules": rules}),
        bind(catalog, ADMIN, "create", namespace, name, ("Role" if is_role else "ClusterRole", name), subjects),
    ]
    random.shuffle(steps)
    return steps


def role(catalog: Catalog, caller: str, verb: str, namespace: str, name: str, content: dict[str, Json]) -> Step:
    return catalog[f"{'roles' if namespace else 'clusterroles'}.{RBAC}"].write(caller, verb, namespace, name, content)


def bind(
    catalog: Catalog,
    caller: str,
    verb: str,
    namespace: str,
    name: str,
    reference: tuple[str, str],
    subjects: list[dict[str, str]],
) -> Step:
    content = {"roleRef": {"apiGroup": RBAC, "kind": reference[0], "name": reference[1]}, "subjects": subjects}
    return catalog[f"{'rolebindings' if namespace else 'clusterrolebindings'}.{RBAC}"].write(
        caller, verb, namespace, name, content
    )


def request(random: Random, resources: list[Resource], caller: str) -> Step:
    if random.random() < 0.08:
        if caller == ANONYMOUS or random.random() < 0.4:
            return Step(f"{caller} get", random.choice(PATHS))
        path = random.choice((*PATHS, "/", "/custom", "/custom/a", "/metrics/slis", "/.well-known/openid-configuration"))
        return Step(f"{caller} review", "", {"verb": random.choice(("get", "get", "post")), "path": path})

    resource = random.choice(resources)
    verb = random.choice((resource.verbs or VERBS) if random.random() < 0.85 else (*VERBS, *SPECIAL_VERBS))
    namespace = NAMESPACES[0] if random.random() < 0.75 else NAMESPACES[1]
    return ask(random, caller, resource, verb, namespace, random.choice(names(resource)))
