"""Charts of different kinds: installed, upgraded, rolled back, tested and removed, with the newest helm and with helm 3.

Besides the chart that `helm create` writes, those of test/kubernetes/charts have the forms of well-known ones: a web application with an
Ingress and a HorizontalPodAutoscaler, a database, an exporter on each node, an application that Jobs prepare, and one that reads the API.
"""

import json
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

import programs
from cluster import Cluster
from commands import told
from machine import command

CHARTS = Path(__file__).resolve().parent.parent / "charts"
WAIT = "--wait --timeout 200s"


@dataclass(frozen=True)
class Chart:
    # For the upgrade.
    change: str
    # A line of shell that asks the release, and what it says after the installation, the upgrade and the rollback.
    question: str
    answers: tuple[str, str, str]
    # For each installation.
    settings: str = ""
    # Removes what the release leaves on purpose.
    rest: str = "true"


# helm does not wait for all pods of a new version.
ROLLOUT = "kubectl -n $NAMESPACE rollout status {workload} --timeout=200s >&2"
PROXY = f"{ROLLOUT} && kubectl get --raw /api/v1/namespaces/$NAMESPACE/services/{{service}}/proxy/{{path}}"
# Rules of the ingress change a moment after the Service. The autoscaler applies a new minimum only at its next sync.
THROUGH_INGRESS = f"""
minimum=$(kubectl -n $NAMESPACE get hpa -o jsonpath='{{.items[0].spec.minReplicas}}')
for _ in $(seq 100); do
  [ "$(kubectl -n $NAMESPACE get deployment board-board -o jsonpath='{{.spec.replicas}}')" -lt "$minimum" ] || break
  sleep 1
done
{ROLLOUT.format(workload="deployment/board-board")}
node=$(kubectl get node n1 -o jsonpath='{{.status.addresses[0].address}}')
page=$(curl --silent --retry 20 --retry-delay 1 --retry-all-errors --fail --max-time 5 -H 'Host: board.test' "$node")
echo "$page, $(kubectl -n $NAMESPACE get deployment board-board -o jsonpath='{{.status.readyReplicas}}') pods"
"""
# The claim has a line for every start.
JOURNAL = f"""
{ROLLOUT.format(workload="statefulset/ledger")}
kubectl -n $NAMESPACE exec ledger-1 -- sh -c 'echo $(cat /data/journal)'
"""
OWN = {
    "board": Chart(
        change="--set message='second edition' --set autoscaling.minReplicas=3",
        question=THROUGH_INGRESS,
        answers=("first edition, 2 pods", "second edition, 3 pods", "first edition"),
    ),
    "ledger": Chart(
        change="--set settings.level=debug",
        question=JOURNAL,
        answers=("started with level info", "info started with level debug", "debug started with level info"),
        rest="kubectl -n $NAMESPACE delete pvc --all",
    ),
    "gauge": Chart(
        change="--set label=second",
        question=PROXY.format(workload="daemonset/gauge", service="gauge:metrics", path="metrics"),
        answers=('label="first"', 'label="second"', 'label="first"'),
    ),
    "harvest": Chart(
        change="--set schema=2",
        question=PROXY.format(workload="deployment/harvest", service="harvest:80", path="schema"),
        answers=("1", "2", "1"),
        rest="kubectl -n $NAMESPACE delete pvc --all",
    ),
    "census": Chart(
        change="--set 'collectors={pods,services,deployments}'",
        question=PROXY.format(workload="deployment/census", service="census:metrics", path="metrics"),
        answers=('kind="services"', 'kind="deployments"', 'kind="services"'),
        settings="--values census.json",
    ),
}
# There is one image of the web server.
CREATED = "shop ./shop --set image.tag=latest"


def check(cluster: Cluster) -> None:
    write_settings(cluster)
    for helm in programs.helms(cluster.programs):
        version = command(str(helm), "version", "--short").strip()
        link = cluster.svcnet.bin / "helm"
        link.unlink(missing_ok=True)
        link.symlink_to(helm)
        try:
            with ThreadPoolExecutor() as pool:
                work = [pool.submit(walk, cluster, name, chart) for name, chart in OWN.items()]
                work.append(pool.submit(created, cluster))
                for done in work:
                    done.result()
        except (AssertionError, RuntimeError) as error:
            raise AssertionError(f"helm {version}: {error}") from error
        finally:
            link.unlink()


def write_settings(cluster: Cluster) -> None:
    """kubectl for the chart that reads the API: from the host, with its libraries."""
    folders = {"programs": str(cluster.programs), "lib": "/lib", "lib64": "/lib64"}
    settings = {
        "kubectl": "/programs/kubectl",
        "extraVolumes": [{"name": name, "hostPath": {"path": path}} for name, path in folders.items()],
        "extraVolumeMounts": [{"name": name, "mountPath": f"/{name}", "readOnly": True} for name in folders],
    }
    cluster.svcnet.run(f"cat >census.json <<'END'\n{json.dumps(settings)}\nEND")


def walk(cluster: Cluster, name: str, chart: Chart) -> None:
    release = f"-n $NAMESPACE {name} {CHARTS / name} {chart.settings} {WAIT}"

    def run(line: str, expected: str) -> None:
        told(line, cluster.svcnet.run(f"NAMESPACE={name}", line), expected)

    first, second, third = chart.answers
    run(f"helm install --create-namespace {release}", "STATUS: deployed")
    run(chart.question, first)
    run(f"helm upgrade {release} {chart.change}", "REVISION: 2")
    run(chart.question, second)
    run(f"helm rollback -n $NAMESPACE {name} 1 {WAIT}", "Rollback was a success")
    run(chart.question, third)
    run(f"helm test -n $NAMESPACE {name} --timeout 200s", "Succeeded")
    run(f"helm uninstall -n $NAMESPACE {name} {WAIT}", "uninstalled")
    run(f"{chart.rest} && kubectl delete namespace $NAMESPACE --timeout=200s", "deleted")


def created(cluster: Cluster) -> None:
    """The chart that `helm create` writes."""
    for line, expected in (
        ("rm -rf shop && helm create shop", "Creating shop"),
        (f"helm install {CREATED} {WAIT}", "STATUS: deployed"),
        (f"helm upgrade {CREATED} {WAIT} --set replicaCount=2", "REVISION: 2"),
        ("kubectl get deployment shop", "2/2"),
        ("helm test shop --timeout 200s", "Succeeded"),
        (f"helm rollback shop 1 {WAIT} && kubectl get deployment shop", "1/1"),
        (f"helm uninstall shop {WAIT}", "uninstalled"),
        # helm leaves the pod of its test.
        ("kubectl wait --for=delete pod -l pod-template-hash --timeout=60s", ""),
        ("kubectl delete pod shop-test-connection", "deleted"),
    ):
        told(line, cluster.svcnet.run(line), expected)
