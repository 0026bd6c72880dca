"""Services and Jobs whose pods are on a host that stops."""

import json
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

from host import Host

FOLDER = "/srv/draining"
# A node is marked as down 50 seconds after its kubelet's last heartbeat.
BEYOND_LEASE_SECONDS = 55
IMAGE = {"name": "main", "image": "nginx", "imagePullPolicy": "IfNotPresent"}
# The client calls the store on the test's signal, and the store serves until it is done.
CLIENT_HOOK = f"""cd {FOLDER}; until [ -e call ]; do sleep 1; done
for name in store headless; do timeout 10 wget -qO /dev/null http://$name && echo $name; done >reached
touch finished"""
STORE_HOOK = f"until [ -e {FOLDER}/finished ]; do sleep 1; done"
DISRUPTION = '.status.conditions[?(@.type=="DisruptionTarget")].reason'


def create(server: Host, host: Host) -> None:
    def apply(version: str, kind: str, name: str, spec: object, **labels: str) -> None:
        body = {"apiVersion": version, "kind": kind, "metadata": {"name": name, "labels": labels}, "spec": spec}
        server.run(f"kubectl create --validate=false --filename - <<'END'\n{json.dumps(body)}\nEND")

    def with_hook(script: str) -> object:
        hook = {"preStop": {"exec": {"command": ["sh", "-c", script]}}}
        return {
            "nodeName": host.name,
            "terminationGracePeriodSeconds": 90,
            "volumes": [{"name": "signals", "hostPath": {"path": FOLDER, "type": "DirectoryOrCreate"}}],
            "containers": [{**IMAGE, "lifecycle": hook, "volumeMounts": [{"name": "signals", "mountPath": FOLDER}]}],
        }

    apply("v1", "Pod", "client", with_hook(CLIENT_HOOK))
    apply("v1", "Pod", "store", with_hook(STORE_HOOK), app="store", role="primary")
    apply("v1", "Pod", "replica", {"nodeName": server.name, "containers": [IMAGE]}, app="store")
    server.run("kubectl expose pod store --port=80")
    server.run("kubectl expose pod store --port=80 --name=headless --cluster-ip=None")
    server.run("kubectl expose pod replica --port=80 --name=spread")

    for code in (0, 7):
        container = {**IMAGE, "command": ["sh", "-c", f"trap 'exit {code}' TERM; sleep 9999 & wait"]}
        job = {
            "backoffLimit": 0,
            "podFailurePolicy": {"rules": [{"action": "Ignore", "onPodConditions": [{"type": "DisruptionTarget"}]}]},
            "template": {"spec": {"nodeName": host.name, "restartPolicy": "Never", "containers": [container]}},
        }
        apply("batch/v1", "Job", f"exit-{code}", job)
    await_serving(server)


def await_output(server: Host, objects: str, template: str, *expected: str) -> None:
    words = f"kubectl get {objects} --output 'jsonpath={template}' | xargs -n1 | LC_ALL=C sort | xargs"
    server.until(f'words=$({words}); echo "[$words]"', f"[{' '.join(sorted(expected))}]")


def await_endpoints(server: Host, service: str, *pods: str) -> None:
    slices = f"endpointslices --selector kubernetes.io/service-name={service}"
    await_output(server, slices, "{..endpoints[?(@.conditions.ready==true)].targetRef.name}", *pods)


def await_serving(server: Host) -> None:
    server.until("kubectl wait --for=condition=Ready pod client store")
    await_endpoints(server, "spread", "replica", "store")
    await_output(server, "jobs", "{..status.ready} {..status.failed} {..status.succeeded}", "1", "1")
    await_output(server, "pods --field-selector status.phase=Running", f"{{.items[*]{DISRUPTION}}}")


def assert_drains(server: Host, host: Host, stop: Callable[[], object], seconds: int = 0) -> None:
    """The pods take `seconds` to terminate."""
    host.run(f"rm -f {FOLDER}/*")
    with ThreadPoolExecutor() as pool:
        stopped = pool.submit(stop)
        await_endpoints(server, "spread", "replica")
        time.sleep(seconds)
        host.write(f"{FOLDER}/call", "")
        stopped.result()

    await_endpoints(server, "store")
    readiness = '{..containerStatuses[*].ready} {..conditions[?(@.type=="Ready")].status}'
    await_output(server, "pod store", readiness, "false", "False")
    assert_jobs_were_disrupted(server)


def assert_jobs_were_disrupted(server: Host) -> None:
    failed = "pods --selector job-name --field-selector status.phase=Failed"
    template = f"{{.items[*]{DISRUPTION}}} {{..state.terminated.exitCode}}"
    await_output(server, failed, template, "0", "7", "TerminationByKubelet", "TerminationByKubelet")


def assert_returned(server: Host, host: Host) -> None:
    reached = host.path(f"{FOLDER}/reached").read_text().split()
    assert reached == ["store", "headless"], reached
    await_serving(server)
    assert_jobs_were_disrupted(server)
    server.run("kubectl delete pods --field-selector status.phase=Failed")
