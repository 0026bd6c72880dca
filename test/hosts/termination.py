"""Pods without a controller that record how they are terminated."""

import json

from host import Host

FOLDER = "/srv/termination"
# What each container records, in order. The exec hook needs the cluster's DNS.
EXPECTED = {
    "exec": ["resolved", "term"],
    "http": ["token", "term"],
    "sleep": ["first", "term"],
    "hung": ["term"],
    "job": ["term"],
    "sidecar": ["main", "second", "first"],
}
HANDLER = f"#!/bin/sh\necho $HTTP_X_TOKEN >>{FOLDER}/http\necho\n"


def container(file: str, word: str = "term", before: str = ":", seconds: int = 0, **fields: object) -> object:
    script = f"trap 'sleep {seconds}; echo {word} >>{FOLDER}/{file}; exit 0' TERM; {before}; sleep 9999 & wait"
    return {
        "name": word,
        "image": "nginx",
        "imagePullPolicy": "IfNotPresent",
        "command": ["sh", "-c", script],
        "volumeMounts": [{"name": "records", "mountPath": FOLDER}],
        **fields,
    }


def create(host: Host) -> None:
    lookup = f"nslookup -type=a kubernetes.default.svc.cluster.local && echo resolved >>{FOLDER}/exec"
    request = {"port": "admin", "path": "/cgi-bin/quit", "httpHeaders": [{"name": "X-Token", "value": "token"}]}
    web = container(
        "http",
        before=f"httpd -p 81 -h {FOLDER}",
        ports=[{"name": "admin", "containerPort": 81}],
        lifecycle={"preStop": {"httpGet": request}},
    )
    specs: dict[str, dict[str, object]] = {
        "exec": {"containers": [container("exec", lifecycle={"preStop": {"exec": {"command": ["sh", "-c", lookup]}}})]},
        "http": {"containers": [web]},
        "sleep": {
            "containers": [
                container("sleep", lifecycle={"preStop": {"sleep": {"seconds": 8}}}),
                container("sleep", "first", seconds=1),
            ]
        },
        "hung": {
            "terminationGracePeriodSeconds": 5,
            "containers": [container("hung", lifecycle={"preStop": {"exec": {"command": ["sleep", "9999"]}}})],
        },
        # Its status 0 must not count as its completion.
        "job": {"restartPolicy": "OnFailure", "containers": [container("job")]},
        "sidecar": {
            "initContainers": [
                container("sidecar", "first", restartPolicy="Always"),
                container("sidecar", "second", seconds=1, restartPolicy="Always"),
            ],
            "containers": [container("sidecar", "main", seconds=2)],
        },
    }

    host.write(f"{FOLDER}/cgi-bin/quit", HANDLER)
    host.path(f"{FOLDER}/cgi-bin/quit").chmod(0o755)
    for name, spec in specs.items():
        spec["volumes"] = [{"name": "records", "hostPath": {"path": FOLDER}}]
        pod = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec}
        host.run(f"kubectl create --validate=false --filename - <<'END'\n{json.dumps(pod)}\nEND")
    await_running(host)


def await_running(host: Host) -> None:
    # The API may still have the status from before a reboot.
    for name in EXPECTED:
        host.until(f"kubectl exec {name} -- true")
    host.until(f"kubectl wait --for=condition=Ready pod {' '.join(EXPECTED)}")


def take_records(host: Host) -> dict[str, list[str]]:
    records = {}
    for name in EXPECTED:
        path = host.path(f"{FOLDER}/{name}")
        if path.exists():
            records[name] = path.read_text().split()
            path.unlink()
    return records


def assert_terminated(host: Host, had_api: bool = True) -> None:
    records = take_records(host)
    expected = EXPECTED
    # Only the API knows which containers are sidecars.
    if not had_api:
        records.get("sidecar", []).sort()
        expected = EXPECTED | {"sidecar": sorted(EXPECTED["sidecar"])}
    assert records == expected, records


def assert_undisturbed(host: Host) -> None:
    await_running(host)
    assert take_records(host) == {}
    restarts = host.run("kubectl get pods --output 'jsonpath={..restartCount}'")
    assert set(restarts.split()) == {"0"}, restarts
