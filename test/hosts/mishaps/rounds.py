"""Draws the steps, and runs them in rounds of one or two."""

import os
import random
import sys
import threading
from collections.abc import Sequence
from dataclasses import dataclass

import lan
from host import set_cpu_weight
from world import World

from mishaps import diagnosis, rest
from mishaps.api import wait_until
from mishaps.cluster import Cluster
from mishaps.diagnosis import Cause, Score
from mishaps.mishap import Layer, Mishap
from mishaps.node import Node
from mishaps.of_disks import Absent, Late, Moved, Power
from mishaps.of_hosts import Reinstall, Rename, Restore, Rollback, Trial
from mishaps.of_nodes import Address, Dead, Edit, EditAndBoot, Full, Hung, Low, OfNode, Reboot, Stopped, Subnet
from mishaps.of_objects import Claim, Key, Manifest
from mishaps.server import Server

DATA_KINDS = (Late, Absent, Moved, Power, Reinstall, Rename, Rollback, Restore, Key, Manifest, Claim, Trial)
NODE_KINDS = (Full, Low, Address, Subnet, Stopped, Hung, Edit, EditAndBoot, Dead, Reboot)
STEPS_PER_LONG_REST = 20
SHARE_OF_PAIRS = 0.8
# How many rounds before its use a backup or an image is made, at most.
COPY_AGE_MAX = 6
QUESTIONS = ("svcnet status", "svcnet volume list", "kubectl get pv,pvc --all-namespaces", "sh -c 'ls -lA /srv/*'")


@dataclass(frozen=True)
class Variant:
    kind: type[Mishap]
    name: str
    # The servers or the agents.
    nodes: Sequence[Node]


def run(world: World, names: list[str], agents: Sequence[str] = ()) -> None:
    seed = int(os.environ.get("SVCNET_MISHAP_SEED") or random.randrange(1_000_000))
    steps = int(os.environ.get("SVCNET_MISHAP_STEPS") or 100)
    print(f"{steps} steps with SVCNET_MISHAP_SEED={seed}", file=sys.stderr)

    # On a busy machine, etcd would otherwise miss its heartbeats.
    set_cpu_weight(2 * (len(names) + len(agents)))
    cluster = Cluster(world, names, agents)
    variants = select(os.environ.get("SVCNET_MISHAP_KINDS", "").replace(",", " ").split(), cluster)
    rounds = draw(random.Random(seed), variants, steps, cluster)
    score = Score(cluster)
    stop = threading.Event()
    try:
        with world.step("install"):
            cluster.install()
            settle(cluster, cluster.nodes)
        for server in cluster.servers:
            threading.Thread(target=server.application.write_until, args=(stop,), daemon=True).start()

        for index, mishaps in enumerate(rounds):
            coming = [mishap for later in rounds[index + 1 :][:COPY_AGE_MAX] for mishap in later]
            with world.step(f"{mishaps[-1].number}/{steps} {' and '.join(map(str, mishaps))}"):
                play(cluster, mishaps, coming, score)
        with world.step("wait for delayed deletions"):
            finish(cluster, steps + 1)
    except Exception:
        explain(cluster)
        print(f"\nrepeat these steps with SVCNET_MISHAP_SEED={seed}", file=sys.stderr)
        raise
    finally:
        stop.set()
        print(score, file=sys.stderr)
        # The next chapter uses the same hosts.
        for node in cluster.nodes:
            node.host.port.set_resolving(True)
            node.host.port = lan.Port(node.name, node.host.port.number)

    for ledger in (cluster.secrets, *(server.application.ledger for server in cluster.servers)):
        kept = len(ledger.owed())
        print(f"{ledger.name}: {kept} found, {ledger.acknowledged - kept} erased by steps", file=sys.stderr)
    score.check(sum(mishap.has_cause(mishap.variant, cluster) for mishaps in rounds for mishap in mishaps))


def select(words: list[str], cluster: Cluster) -> list[Variant]:
    known = {
        f"{kind.KIND}:{name}{suffix}": Variant(kind, name, nodes)
        for kind in (*DATA_KINDS, *NODE_KINDS)
        for name in kind.VARIANTS
        for suffix, nodes in (("", cluster.servers), ("@agent", cluster.agents))
        if nodes and kind.can_strike(name, cluster, nodes[0])
    }
    selected: list[Variant] = []
    for word in words or known:
        found = [variant for name, variant in known.items() if word in (name, variant.kind.KIND)]
        if word == "scored":
            found = [variant for variant in known.values() if variant.kind.has_cause(variant.name, cluster)]
        if not found:
            raise RuntimeError(f"SVCNET_MISHAP_KINDS: {word!r} is none of {', '.join(known)}")
        selected += found
    return selected


def draw(chance: random.Random, variants: list[Variant], steps: int, cluster: Cluster) -> list[list[Mishap]]:
    """Every variant occurs if there are enough steps."""
    drawn = chance.sample(variants, min(steps, len(variants)))
    weights = [variant.kind.VARIANTS[variant.name] for variant in variants]
    drawn += chance.choices(variants, weights, k=steps - len(drawn))
    chance.shuffle(drawn)
    waiting = [variant.kind(variant.name, cluster, chance.choice(variant.nodes)) for variant in drawn]

    rounds = []
    while waiting:
        mishaps = [waiting.pop(0)]
        partners = [other for other in waiting if can_coincide(mishaps[0], other)]
        if partners and chance.random() < SHARE_OF_PAIRS:
            mishaps.append(partners[0])
            waiting.remove(partners[0])
        rounds.append(mishaps)

    for number, mishap in enumerate((mishap for mishaps in rounds for mishap in mishaps), 1):
        mishap.number = number
    return rounds


def can_coincide(one: Mishap, other: Mishap) -> bool:
    # Three servers tolerate damage to one of them.
    if one.layer() == other.layer() == Layer.HOST:
        return False
    # The other's reboot or restart would conceal that svcnet does not recover by itself.
    if isinstance(one, OfNode) or isinstance(other, OfNode):
        return Layer.OBJECTS in (one.layer(), other.layer())
    # A power failure adds nothing to a mishap that includes it.
    for power, second in ((one, other), (other, one)):
        if isinstance(power, Power) and set(power.loses_power()) <= set(second.loses_power()):
            return False
    return one.needs().isdisjoint(other.needs())


def play(cluster: Cluster, mishaps: list[Mishap], coming: list[Mishap], score: Score) -> None:
    mishaps = sorted(mishaps, key=lambda mishap: mishap.layer())
    for mishap in (*mishaps, *coming):
        mishap.prepare(is_due=mishap in mishaps)
    # These are in no copy, and only on the disk if they were synced.
    for server in cluster.servers:
        server.application.check()
    cluster.write_secret()

    for mishap in reversed(mishaps):
        mishap.begin()
    off = [server for server in cluster.servers if any(server in mishap.loses_power() for mishap in mishaps)]
    for server in off:
        server.cut_power()

    damaged = [mishap.node for mishap in mishaps if mishap.layer() == Layer.HOST]
    for mishap in coming:
        if mishap.node in off and mishap.node not in damaged:
            mishap.prepare_while_off()
    for mishap in mishaps:
        mishap.while_off()

    unscored = list(mishaps)

    def judge(mishap: Mishap, cause: Cause | None, unrepaired: list[Mishap]) -> None:
        if cause:
            unscored.remove(mishap)
            score.judge(f"{mishap.number} {mishap}", cause, facts(cluster, mishap, unrepaired))

    # A peer reports a failed host only while the others have a quorum.
    if len(off) == 1 and not damaged:
        for mishap in mishaps:
            judge(mishap, mishap.cause_while_off(), mishaps)
    for server in off:
        server.power_on()
    for index, mishap in enumerate(mishaps):
        judge(mishap, mishap.cause(), mishaps[index:])
        mishap.recover()
    for mishap in mishaps:
        judge(mishap, mishap.remaining_cause(), [])

    score.unscored.update(f"{mishap.KIND}:{mishap.variant}" for mishap in unscored)
    is_long = any(mishap.number % STEPS_PER_LONG_REST == 0 for mishap in mishaps)
    settle(cluster, list({mishap.node for mishap in mishaps}), rest.LONG_SECONDS if is_long else rest.SHORT_SECONDS)


def facts(cluster: Cluster, scored: Mishap, unrepaired: list[Mishap]) -> list[Cause]:
    """What else is wrong while a step is scored."""
    found = [fact for other in unrepaired if other is not scored for fact in other.facts()]
    for other in unrepaired:
        if other.node is not scored.node and other.layer() <= Layer.HOST:
            found.append(Cause(other.node, ("NodeNotReady", "AgentDown", "EtcdMemberFailed", "EtcdQuorumLost")))
    for server in cluster.servers:
        if server.application.is_detached:
            found.append(Cause(server, ("VolumeNodeGone", "ClaimDirectoryMissing")))
    return found


def settle(cluster: Cluster, witnesses: list[Node], window_seconds: float = rest.SHORT_SECONDS) -> None:
    cluster.check()
    cluster.check_service()
    for node in witnesses:
        diagnosis.wait_until_clear(cluster, node)
    rest.wait(cluster.api, cluster.nodes, window_seconds)


def finish(cluster: Cluster, edition: int) -> None:
    """Manifests and snapshots are pruned with a delay. Both must still work, and must not delete too much."""
    snapshots = {server: scheduled_snapshots(server) for server in cluster.servers}
    for later in range(3):
        cluster.edit_manifest(edition + later, has_namespace=False)

    wait_until("the removed page is deleted", lambda: f"page-{edition}" not in cluster.config_maps())
    wait_until(
        "each server has taken a snapshot",
        lambda: all(scheduled_snapshots(server) - before for server, before in snapshots.items()),
    )
    settle(cluster, cluster.nodes, rest.LONG_SECONDS)


def scheduled_snapshots(server: Server) -> set[str]:
    return {file.name for file in server.snapshots.path.glob("scheduled-*.snapshot")}


def explain(cluster: Cluster) -> None:
    for server in cluster.servers:
        if not server.host.is_on:
            continue
        for question in QUESTIONS:
            answer = server.host.attempt(f"timeout 20 {question}").stdout
            if not server.host.is_verbose:
                print(f"\n{server.name}# {question}\n{answer}", end="", file=sys.stderr)
        try:
            server.check_disks()
        except (AssertionError, OSError) as damage:
            print(f"\nwhen the run stopped, possibly during a recovery: {damage}", file=sys.stderr)
