"""The scenarios of `controllers`, which starts this file as process 1 of a sandbox."""

import json
import os
import signal
import subprocess
import sys
from pathlib import Path

from control_plane import KUBECONFIG
from documentation import commands
from machine import STATE, Machine, addresses, command, start_switch
from simulated_node import NAME, Object, SimulatedNode, create, get, remove_pod
from svcnet import HOME, Installation
from wait import Timeout, until

PAGE = "workloads.md"
HEADING = "Preemption and autoscaling"
DEFAULT_SCHEDULER = "default-scheduler"
SECOND_SCHEDULER = "preempting"
# The autoscaler syncs every 15 seconds.
TIMEOUT_SECONDS = 180


class Cluster:
    """A server without an agent, and a simulated node."""

    def __init__(self, svcnet: str, programs: Path) -> None:
        self.shell = Installation(svcnet, programs)
        self.server = Machine("server", 11, [4])
        self.node = SimulatedNode(addresses(1, [4])[0])
        self.logs: list[Path] = []

    def start(self, settings: list[str]) -> None:
        """`settings` are commands of svcnet. They run on the server's machine, which has its own /etc."""
        start_switch([4])
        self.server.start()
        for line in settings:
            self.server.run(self.shell.svcnet, *line.split()[1:])

        self.server.spawn(self.shell.svcnet, "server", "--disable-agent", "--node-ip", self.server.addresses[0])
        self.logs.append(self.server.directory / "log" / f"{Path(self.shell.svcnet).name}.log")
        read = ("cat", "/etc/svcnet/kubeconfig.yaml")
        until("the server has written its kubeconfig", lambda: self.server.run(*read), TIMEOUT_SECONDS)
        KUBECONFIG.touch(mode=0o600)
        KUBECONFIG.write_text(self.server.run(*read))

        self.shell.prepare()
        os.environ.update(self.shell.environment)
        until("the API is ready", lambda: command("kubectl", "get", "--raw", "/readyz"), TIMEOUT_SECONDS)
        self.shell.run(*commands(PAGE, HEADING, "umask"))
        self.node.start()

    def start_program(self, name: str, *flags: str) -> subprocess.Popen[bytes]:
        documented = "\n".join(commands(PAGE, HEADING, f"{name} "))
        script = " ".join(["exec", documented, *flags])
        self.logs.append(STATE / f"{name}.log")
        with self.logs[-1].open("wb") as log:
            return subprocess.Popen(["bash", "-c", script], cwd=HOME, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def create_without_warning(self, manifest: Object) -> None:
        output = self.shell.run(f"kubectl create --filename=- <<'EOF'\n{json.dumps(manifest)}\nEOF")
        if "Warning" in output:
            raise AssertionError(output)

    def check_permissions(self) -> None:
        for log in self.logs[1:]:
            if refusals := [line for line in log.read_text().splitlines() if "is forbidden" in line]:
                raise AssertionError(f"the documented roles do not suffice: {refusals[0]}")

    def explain(self) -> None:
        for log in self.logs:
            print(f"\n{log.name}:", *log.read_text().splitlines()[-20:], sep="\n", file=sys.stderr)
        if KUBECONFIG.exists():
            question = "kubectl get nodes,pods,horizontalpodautoscalers,events --output wide || true"
            print(self.shell.run(question), file=sys.stderr)


def pod_spec(cpu: str) -> Object:
    return {"containers": [{"name": "main", "image": "none", "resources": {"requests": {"cpu": cpu}}}]}


def large_pod(name: str, **spec: str) -> Object:
    """Only one such pod fits on the node."""
    return {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": pod_spec("600m") | spec}


def condition(subject: Object, type_: str) -> Object:
    conditions: list[Object] = subject.get("status", {}).get("conditions") or []
    return next((found for found in conditions if found["type"] == type_), {})


def wait_until_bound(pod: str) -> None:
    until(f"{pod} is bound", lambda: get("pod", pod)["spec"].get("nodeName") == NAME, TIMEOUT_SECONDS)


def scheduler_of(pod: str) -> str:
    """The instance that has reported the binding of a pod."""

    def events() -> list[Object]:
        found: list[Object] = get("events", f"--field-selector=involvedObject.name={pod},reason=Scheduled")["items"]
        return found

    until(f"{pod} has the Event Scheduled", events, TIMEOUT_SECONDS)
    return str(events()[0].get("reportingInstance", ""))


def start_preemption(cluster: Cluster, scheduler: str) -> None:
    """Returns once the pod `victim` is terminating, and the pod `preemptor` is nominated for its node."""
    wait_until_bound("victim")
    until("victim runs", cluster.node.sync_pods, TIMEOUT_SECONDS)
    high = {"apiVersion": "scheduling.k8s.io/v1", "kind": "PriorityClass", "metadata": {"name": "high"}, "value": 1000}
    if scheduler == DEFAULT_SCHEDULER:
        cluster.create_without_warning(high)
    else:
        # svcnet warns that its own scheduler does not preempt.
        create(high)
    cluster.create_without_warning(large_pod("preemptor", priorityClassName="high", schedulerName=scheduler))

    until("victim is terminating", lambda: "deletionTimestamp" in get("pod", "victim")["metadata"], TIMEOUT_SECONDS)
    disruption = condition(get("pod", "victim"), "DisruptionTarget")
    if disruption.get("status") != "True" or disruption.get("reason") != "PreemptionByScheduler":
        raise AssertionError(f"the victim's condition DisruptionTarget is {disruption}")

    def is_nominated() -> bool:
        return bool(get("pod", "preemptor")["status"].get("nominatedNodeName") == NAME)

    until("preemptor is nominated", is_nominated, TIMEOUT_SECONDS)


def wait_for_replicas(cluster: Cluster, replicas: int) -> None:
    def has_replicas() -> bool:
        running = cluster.node.sync_pods()
        return bool(running == replicas == get("deployment", "web")["spec"]["replicas"])

    until(f"the Deployment has {replicas} pods", has_replicas, TIMEOUT_SECONDS, interval=1)


def autoscale(cluster: Cluster) -> None:
    template = {"metadata": {"labels": {"app": "web"}}, "spec": pod_spec("100m")}
    spec = {"replicas": 1, "selector": {"matchLabels": {"app": "web"}}, "template": template}
    create({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "web"}, "spec": spec})
    wait_for_replicas(cluster, 1)

    # At 50m for each pod, this usage needs four pods, which is neither the minimum nor the maximum.
    cluster.node.millicores = 190
    cpu = {"name": "cpu", "target": {"type": "Utilization", "averageUtilization": 50}}
    autoscaler = {
        "apiVersion": "autoscaling/v2",
        "kind": "HorizontalPodAutoscaler",
        "metadata": {"name": "web"},
        "spec": {
            "scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": "web"},
            "maxReplicas": 8,
            "metrics": [{"type": "Resource", "resource": cpu}],
            "behavior": {"scaleDown": {"stabilizationWindowSeconds": 0}},
        },
    }
    cluster.create_without_warning(autoscaler)
    cluster.start_program("kube-controller-manager")
    wait_for_replicas(cluster, 4)

    cluster.node.millicores = 10
    wait_for_replicas(cluster, 1)

    # svcnet's own autoscaler would have replaced this condition.
    active = condition(get("horizontalpodautoscaler", "web"), "ScalingActive")
    if active.get("reason") != "ValidMetricFound":
        raise AssertionError(f"the autoscaler's condition ScalingActive is {active}")


def replacing(cluster: Cluster) -> None:
    cluster.start(commands(PAGE, HEADING, "svcnet config set"))
    # svcnet's own scheduler would bind this pod before kube-scheduler has started.
    create(large_pod("victim"))
    cluster.start_program("kube-scheduler")
    # Both schedulers report as `default-scheduler`, but only kube-scheduler names its instance after that.
    if not (instance := scheduler_of("victim")).startswith(f"{DEFAULT_SCHEDULER}-"):
        raise AssertionError(f"the first pod was bound by the instance {instance!r}, not by kube-scheduler")

    start_preemption(cluster, DEFAULT_SCHEDULER)
    remove_pod("victim")
    wait_until_bound("preemptor")
    remove_pod("preemptor")

    autoscale(cluster)


def beside(cluster: Cluster) -> None:
    cluster.start([])
    configuration = {
        "apiVersion": "kubescheduler.config.k8s.io/v1",
        "kind": "KubeSchedulerConfiguration",
        "clientConnection": {"kubeconfig": "kube-scheduler.yaml"},
        "profiles": [{"schedulerName": SECOND_SCHEDULER}],
    }
    (HOME / "scheduler.json").write_text(json.dumps(configuration))
    documented = ("--config scheduler.json", f"--leader-elect-resource-name {SECOND_SCHEDULER}")
    # The Lease must outlast the pause below.
    durations = ("--leader-elect-lease-duration 20m", "--leader-elect-renew-deadline 10m")
    scheduler = cluster.start_program("kube-scheduler", *documented, *durations)

    create(large_pod("victim"))
    start_preemption(cluster, SECOND_SCHEDULER)

    # While the node is empty and kube-scheduler is paused, only the nomination keeps other pods away.
    scheduler.send_signal(signal.SIGSTOP)
    remove_pod("victim")
    create(large_pod("latecomer"))
    until("latecomer is tried", lambda: condition(get("pod", "latecomer"), "PodScheduled"), TIMEOUT_SECONDS)
    scheduled = condition(get("pod", "latecomer"), "PodScheduled")
    if scheduled.get("message") != "0/1 nodes are available: 1 Insufficient cpu.":
        raise AssertionError(f"the condition PodScheduled of a later pod is {scheduled}")

    scheduler.send_signal(signal.SIGCONT)
    wait_until_bound("preemptor")


SCENARIOS = {"replacing": replacing, "beside": beside}


def main() -> int:
    scenario, svcnet, programs = sys.argv[1:]
    if os.getpid() != 1:
        print("run test/kubernetes/controllers, which creates the sandbox", file=sys.stderr)
        return 2

    # Everything that the cluster writes is here, and vanishes with this namespace.
    command("mount", "-t", "tmpfs", "tmpfs", "/run")
    STATE.mkdir()
    cluster = Cluster(svcnet, Path(programs))
    try:
        SCENARIOS[scenario](cluster)
        cluster.check_permissions()
    except (AssertionError, LookupError, OSError, RuntimeError, subprocess.SubprocessError, Timeout) as error:
        print(error, file=sys.stderr)
        cluster.explain()
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
