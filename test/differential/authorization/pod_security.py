"""Cases about Pod Security admission."""

from copy import deepcopy
from random import Random

from ..case import Json, Step
from .request import ADMIN, GUARDED
from .resources import CONTENTS, POD, Catalog
from .server import merged

PREFIX = "pod-security.kubernetes.io/"
MODES = ("enforce", "warn", "audit")
NO_LABELS = {f"{PREFIX}{mode}{suffix}": None for mode in MODES for suffix in ("", "-version")}
LEVELS = ("privileged", "baseline", "baseline", "restricted", "restricted")
# Around the releases in which a check changed.
VERSIONS = ("latest", *(f"v1.{minor}" for minor in (0, 7, 8, 18, 19, 21, 22, 23, 24, 25, 26, 27, 28, 29, 30, 31, 32, 33, 34)))
INVALID = ("Restricted", "strict", "", "1.30", "v1.030", "v2.0")

RESTRICTED_POD = {"runAsNonRoot": True, "seccompProfile": {"type": "RuntimeDefault"}}
RESTRICTED_CONTAINER = {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}}
# Changes of a securityContext, which are valid in that of a pod and in that of a container.
CONTEXTS: tuple[dict[str, Json], ...] = (
    *({"runAsNonRoot": value} for value in (None, False, True)),
    *({"runAsUser": value} for value in (0, 1000)),
    *({"seccompProfile": value} for value in (None, {"type": "Unconfined"}, {"type": "Localhost", "localhostProfile": "a"})),
    *({"appArmorProfile": {"type": value}} for value in ("Unconfined", "RuntimeDefault")),
    *({"seLinuxOptions": {"type": value}} for value in ("container_t", "container_engine_t", "spc_t")),
    *({"seLinuxOptions": {field: "a"}} for field in ("user", "role", "level")),
)
SYSCTLS = (
    *("kernel.shm_rmid_forced", "kernel.msgmax", "net.core.somaxconn", "net.ipv4.ip_local_port_range"),
    *("net.ipv4.ip_local_reserved_ports", "net.ipv4.tcp_keepalive_time", "net.ipv4.tcp_rmem", "net/ipv4/tcp_syncookies"),
)
VOLUMES: tuple[dict[str, Json], ...] = (
    {"hostPath": {"path": "/"}},
    {"emptyDir": {}},
    {"configMap": {"name": "a"}},
    {"persistentVolumeClaim": {"claimName": "a"}},
    {"csi": {"driver": "a.example"}},
    {"nfs": {"server": "a.example", "path": "/"}},
    {"iscsi": {"targetPortal": "a.example", "iqn": "iqn.2001-04.com.example:a", "lun": 0}},
)
TEMPLATES = {
    "podtemplates": ("template",),
    "replicationcontrollers": ("spec", "template"),
    "daemonsets.apps": ("spec", "template"),
    "deployments.apps": ("spec", "template"),
    "replicasets.apps": ("spec", "template"),
    "statefulsets.apps": ("spec", "template"),
    "jobs.batch": ("spec", "template"),
    "cronjobs.batch": ("spec", "jobTemplate", "spec", "template"),
}


def case(random: Random, catalog: Catalog) -> list[Step]:
    """The first pod exists before the labels do, so it may violate them."""
    pods = catalog["pods"]
    existing = pod(random)
    steps = [pods.write(ADMIN, "create", GUARDED, "existing", existing)]

    for _ in range(2):
        steps.append(catalog["namespaces"].write(ADMIN, "patch", "", GUARDED, {"metadata": {"labels": labels(random)}}))
        for _ in range(14):
            steps.append(
                pods.write(ADMIN, random.choice(("create", "create", "apply")), GUARDED, "new", pod(random), is_dry=True)
            )
        steps += [workload(random, catalog) for _ in range(4)]
        steps += [update(random, catalog, existing) for _ in range(3)]
    return steps


def labels(random: Random) -> dict[str, str | None]:
    found: dict[str, str | None] = dict(NO_LABELS)
    for mode, probability in zip(MODES, (0.9, 0.4, 0.2), strict=True):
        if random.random() < probability:
            found[f"{PREFIX}{mode}"] = random.choice(LEVELS)
        if random.random() < probability / 2:
            found[f"{PREFIX}{mode}-version"] = random.choice(VERSIONS)
    if random.random() < 0.1:
        found[random.choice((*NO_LABELS, f"{PREFIX}unknown"))] = random.choice(INVALID)
    return found


def pod(random: Random) -> dict[str, Json]:
    """A restricted pod with few changes, so that a single check decides."""
    change = random.choice((pod_change(random), {}))
    containers = {"containers": [container(random, "main", random.random() < 0.6)]}
    if random.random() < 0.25:
        containers["initContainers"] = [container(random, "init", True, has_probes=False)]
    found: dict[str, Json] = merged({"spec": POD | containers | {"securityContext": RESTRICTED_POD}}, change)
    return found


def pod_change(random: Random) -> dict[str, Json]:
    profile = random.choice(("unconfined", "runtime/default", "localhost/a"))
    annotation = random.choice(
        ("container.apparmor.security.beta.kubernetes.io/main", "seccomp.security.alpha.kubernetes.io/pod")
    )
    changes: tuple[dict[str, Json], ...] = (
        {"spec": {random.choice(("hostNetwork", "hostPID", "hostIPC")): True}},
        {"spec": {"securityContext": random.choice(CONTEXTS)}},
        {"spec": {"securityContext": random.choice(CONTEXTS)}},
        {"spec": {"securityContext": {"sysctls": [{"name": random.choice(SYSCTLS), "value": "1"}]}}},
        {"spec": {"volumes": [{"name": "data"} | random.choice(VOLUMES)]}},
        {"spec": {"hostNetwork": True, "securityContext": {"windowsOptions": {"hostProcess": True}}}},
        {"metadata": {"annotations": {annotation: profile}}, "spec": {"securityContext": {"seccompProfile": None}}},
    )
    return random.choice(changes)


def container(random: Random, name: str, is_changed: bool, has_probes: bool = True) -> dict[str, Json]:
    found: dict[str, Json] = {"name": name, "image": "busybox", "securityContext": RESTRICTED_CONTAINER}
    capability = random.choice(("NET_BIND_SERVICE", "CHOWN", "NET_RAW", "SYS_ADMIN", "CAP_CHOWN", "chown", "ALL"))
    changes: list[dict[str, Json]] = [
        {"securityContext": random.choice(CONTEXTS)},
        {"securityContext": random.choice(CONTEXTS)},
        {"securityContext": {"privileged": True, "allowPrivilegeEscalation": None}},
        {"securityContext": {"allowPrivilegeEscalation": random.choice((None, True))}},
        {"securityContext": {"capabilities": {"add": [capability]}}},
        {"securityContext": {"capabilities": {"drop": random.choice((None, ["NET_RAW"], ["all"]))}}},
        {"securityContext": None},
    ]
    if has_probes:
        handler = {random.choice(("httpGet", "tcpSocket")): {"port": 80, "host": random.choice(("", "a.example"))}}
        changes += [
            {"ports": [{"containerPort": 80, "hostPort": random.choice((0, 80))}]},
            {random.choice(("livenessProbe", "readinessProbe", "startupProbe")): handler},
            {"lifecycle": {random.choice(("postStart", "preStop")): handler}},
        ]
    return merged(found, random.choice(changes)) if is_changed else found


def workload(random: Random, catalog: Catalog) -> Step:
    """Pod Security only warns about workloads."""
    key = random.choice(sorted(TEMPLATES))
    content = deepcopy(CONTENTS[key])
    parent = content
    for field in TEMPLATES[key][:-1]:
        parent = parent[field]
    parent["template"] = merged(parent["template"], pod(random))
    return catalog[key].write(ADMIN, "create", GUARDED, "new", content, is_dry=True)


def update(random: Random, catalog: Catalog, existing: dict[str, Json]) -> Step:
    """Some updates are checked, such as a new image. Others are exempt."""
    main = existing["spec"]["containers"][0]
    debugger = container(random, "debugger", random.random() < 0.7, has_probes=False)
    changes: list[tuple[str, dict[str, Json]]] = [
        ("pods", {"metadata": {"labels": {"a": "b"}}}),
        ("pods", {"spec": {"activeDeadlineSeconds": 60}}),
        ("pods", {"spec": {"containers": [main | {"image": "nginx"}]}}),
        ("pods/status", {"status": {"phase": "Running"}}),
        ("pods/ephemeralcontainers", {"spec": {"ephemeralContainers": [debugger]}}),
    ]
    key, change = random.choice([(key, change) for key, change in changes if "patch" in catalog[key].verbs])
    return catalog[key].write(ADMIN, random.choice(("patch", "update")), GUARDED, "existing", change, is_dry=True)
