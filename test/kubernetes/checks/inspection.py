"""From a machine that is no node, svcnet's commands reach every agent, and `svcnet test` passes."""

import json

import workloads
from cluster import NODES, Cluster
from wait import until


def check(cluster: Cluster) -> None:
    workloads.start(cluster)
    run = cluster.svcnet.run
    question = "svcnet why client-n2 web:80 --probe"
    until("svcnet why finds no fault", lambda: run(question), 30)
    why = run(question)
    for step in ("kernel    observed   n2 has the frontend", "observed   connected to web-"):
        if step not in why or "\n  --  " in why:
            raise AssertionError(f"svcnet why lacks {step!r}, or leaves a step out:\n{why}")
    for node in NODES:
        expect(run(f"svcnet proxy services web --node {node}"), f"on {node} (here)")
        expect(run(f"svcnet proxy diff --node {node}"), "the kernel is up to date")
    expect(run("svcnet proxy ruleset --node n3"), 'comment "default/web')
    status = json.loads(run("svcnet status --node n3 --output json || true"))
    if status["host"]["proxy"].get("missingOperations") != 0 or "nodeProblems" in status:
        raise AssertionError(f"not every agent has answered svcnet status: {status}")
    expect(run("svcnet test --skip load-balancer"), f" 0 not, on {len(NODES)} nodes")
    if left := cluster.list("namespaces", "--selector=svcnet.io/test"):
        raise AssertionError(f"svcnet test has left a namespace: {left}")


def expect(output: str, text: str) -> None:
    if text not in output:
        raise AssertionError(f"the output lacks {text!r}:\n{output}")
