"""A host is reinstalled, renamed, rolled back or restored, or is used for a trial."""

import re
import time
from pathlib import Path
from typing import ClassVar

import actions
import downloads
import loop_disk

from mishaps import application
from mishaps.api import Api, eventually, wait_until
from mishaps.cluster import (
    EDIT,
    HELD_BACK,
    MANIFEST_RETRY_SECONDS,
    SNAPSHOT_FLAGS,
    Cluster,
    Moment,
    edition_in,
    edition_of,
)
from mishaps.diagnosis import Cause
from mishaps.drive import Drive
from mishaps.mishap import Mishap
from mishaps.server import TRIAL, Server


class Reinstall(Mishap):
    """There is no backup, and the volumes' disk survives.

    `system` erases the system disk, `data` the data directory's disk, and `both` both. `uninstall` runs that command.
    """

    KIND = "reinstall"
    VARIANTS: ClassVar = {"system": 0.2, "data": 1, "both": 0.2, "uninstall": 0.2}

    @classmethod
    def has_cause(cls, variant: str, cluster: Cluster) -> bool:
        return variant == "data" or (cluster.has_etcd and variant != "uninstall")

    def needs(self) -> set[object]:
        if self.variant == "system":
            return {self.server.data}
        if self.variant == "uninstall":
            # It empties the trash.
            return {*self.server.drives.values(), self.server.application}
        return {*self.server.drives.values()}

    def loses_power(self) -> list[Server]:
        return [] if self.variant == "uninstall" else [self.server]

    def begin(self) -> None:
        if self.variant == "uninstall":
            self.server.application.set_reclaim_policy("Retain")
            self.server.run("svcnet uninstall --yes")

    def while_off(self) -> None:
        if self.variant in ("system", "both"):
            self.server.erase_system()
        if self.variant in ("data", "both"):
            self.server.data.erase()

    def cause(self) -> Cause | None:
        if self.variant == "uninstall":
            return None
        return self.loss_of("data") if self.variant == "data" else self.failure_seen_by_peer()

    def recover(self) -> None:
        if self.variant == "data":
            self.server.stop()
            self.server.run(f"svcnet start-empty {self.server.data.directory}")

        if self.variant == "system" and self.cluster.has_etcd:
            self.server.install(self.cluster.join_command(self.server))
        elif self.variant == "system":
            self.server.install(self.cluster.original_command(self.server))
        elif self.cluster.has_etcd:
            self.join()
        else:
            self.cluster.store_is_erased()
            self.server.install(self.cluster.original_command(self.server))
            self.cluster.set_up(self.number)

    def join(self) -> None:
        if self.variant == "both" and self.server is self.cluster.servers[0]:
            self.cluster.peer(self.server).wait()
            self.server.host.fails(self.cluster.original_command(self.server), "another cluster exists")

        self.cluster.remove_member(self.server)
        self.server.install(f"{self.cluster.join_command(self.server)} --cluster-init=false")


class Rename(Mishap):
    KIND = "rename"
    VARIANTS: ClassVar = {"node": 1}

    def loses_power(self) -> list[Server]:
        return []

    def begin(self) -> None:
        self.old_name = self.server.node
        self.server.node = name = f"{self.server.name}-{self.number}"
        self.server.application.is_detached = True
        self.cluster.era += 1

        self.server.stop()
        self.server.run(f"hostname {name} && hostname >/etc/hostname && sync /etc/hostname")
        self.server.run(f"svcnet config set server --node-name {name}")

    def recover(self) -> None:
        self.server.start()
        self.server.api.delete(f"/api/v1/nodes/{self.old_name}")

    def remaining_cause(self) -> Cause | None:
        return Cause(self.node, ("VolumeNodeGone",)) if self.server.application.volume() else None


class FromCopy(Mishap):
    """Uses a copy that was made some rounds earlier."""

    moment: Moment | None = None

    def has_copy(self) -> bool:
        return self.moment is not None and self.moment.era == self.cluster.era

    def rejoin(self) -> None:
        self.cluster.remove_member(self.server)
        token = self.cluster.peer(self.server).run("svcnet token create --role server")
        self.server.run("systemctl stop svcnet-server")
        self.server.run(f"SVCNET_TOKEN={token} svcnet config set server && svcnet etcd rejoin")

    def catch_up(self) -> None:
        """Waits until one of several servers is a member again, and replaces its outdated manifest."""
        peer = self.cluster.peer(self.server)
        wait_until("all members are healthy", lambda: self.cluster.has_all_members(peer))
        if not self.server.manifest.exists() or self.server.manifest.read_text() == self.cluster.manifest:
            return

        def has_read_manifest() -> bool:
            status = self.server.host.attempt("svcnet status").stdout
            return "has applied another version" in status or f"Manifests on {self.server.node}: 1 of 1" in status

        # An earlier replacement would hide whether the old file reverts objects.
        wait_until(f"{self.server.name} has read its old manifest", has_read_manifest, interval=2)
        self.cluster.check_objects(peer)
        self.cluster.copy_manifest(self.server)

        def has_read_replacement() -> bool:
            status = self.server.host.attempt("svcnet status").stdout
            return f"Manifests on {self.server.node}: " in status and "has applied another version" not in status

        # The round's other step is scored next.
        wait_until(f"{self.server.name} has read the current manifest", has_read_replacement, interval=2)


class Rollback(FromCopy):
    """A virtual machine returns to an image of its system and data disks. `all` includes the volumes' disk."""

    KIND = "rollback"
    VARIANTS: ClassVar = {"system": 2, "all": 2}
    images: tuple[Path, ...] = ()

    def drives(self) -> list[Drive]:
        return [self.server.data, self.server.volumes] if self.variant == "all" else [self.server.data]

    def prepare(self, is_due: bool) -> None:
        if is_due and not self.has_copy():
            self.server.cut_power()
            self.prepare_while_off()
            self.server.power_on()
            self.cluster.check()

    def prepare_while_off(self) -> None:
        if self.has_copy():
            return
        for image in self.images:
            loop_disk.detach(image)
        self.moment = self.cluster.now()
        self.images = (self.server.host.disk().clone(downloads.CACHE), *(drive.clone() for drive in self.drives()))

    def while_off(self) -> None:
        assert self.moment
        self.server.host.replace_disk(self.images[0])
        for drive, image in zip(self.drives(), self.images[1:], strict=True):
            drive.replace(image)

        self.cluster.data_returns_to(self.moment)
        if self.variant == "all":
            self.cluster.volumes_return_to(self.moment, self.server)

    def must_rejoin(self) -> bool:
        """The member catches up by itself only if the leader has changed."""

        def decision() -> bool:
            if "svcnet etcd rejoin" in self.server.host.attempt("svcnet etcd members; svcnet status").stdout:
                return True
            return not self.cluster.has_all_members(self.cluster.peer(self.server))

        return self.cluster.has_etcd and eventually(f"{self.server.name} is healthy, or says how to recover", decision)

    def facts(self) -> list[Cause]:
        return [Cause(self.node, ("EtcdDown", "EtcdMemberFailed", "EtcdServerExcluded"))]

    def cause(self) -> Cause | None:
        def is_crashing() -> bool:
            restarts = self.server.run("systemctl show --value --property NRestarts svcnet-etcd svcnet-server")
            if max(map(int, restarts.split())) > 1:
                return True
            return not self.cluster.has_all_members(self.cluster.peer(self.server))

        if self.cluster.has_etcd and eventually(f"{self.server.name} is healthy, or crashes", is_crashing):
            return self.facts()[0]
        return None

    def recover(self) -> None:
        if self.must_rejoin():
            self.rejoin()
            self.server.start()
        if self.cluster.has_etcd:
            self.catch_up()


class Restore(FromCopy):
    """A backup replaces the erased disk of the `data` directory or the `volumes`, or all disks of the `host`.

    `snapshot` erases nothing, and returns the cluster's objects to an earlier state.
    """

    KIND = "restore"
    VARIANTS: ClassVar = {"host": 0.2, "data": 1, "volumes": 1, "snapshot": 2}
    saved_manifest = ""
    saved_returns = 0

    @classmethod
    def has_cause(cls, variant: str, cluster: Cluster) -> bool:
        return variant in ("data", "volumes") or (cluster.has_etcd and variant == "host")

    def needs(self) -> set[object]:
        if self.variant == "snapshot":
            return {self.server.snapshots}
        return {*self.server.drives.values()}

    def loses_power(self) -> list[Server]:
        return [] if self.variant == "snapshot" else [self.server]

    def file(self) -> Path:
        return Path(self.server.snapshots.directory, f"step-{self.number}-{self.cluster.era}.{self.variant}")

    def prepare(self, is_due: bool) -> None:
        if self.has_copy():
            return
        self.moment = self.cluster.now()
        self.saved_manifest = self.server.read_manifest()
        self.saved_returns = self.cluster.returns
        save = "store snapshot" if self.variant == "snapshot" else "backup --volumes"
        self.server.run(f"svcnet {save} {self.file()}")
        self.server.snapshots.user_files.add(self.server.snapshots.path / self.file().name)

    def while_off(self) -> None:
        assert self.moment
        if self.variant == "host":
            self.server.erase_system()
        if self.variant in ("host", "data"):
            self.server.data.erase()
            self.server.has_synced_images = False
            self.cluster.data_returns_to(self.moment)
        if self.variant in ("host", "volumes"):
            self.server.volumes.erase()
            self.cluster.volumes_return_to(self.moment, self.server)

    def cause(self) -> Cause | None:
        if self.variant == "snapshot":
            return None
        return self.failure_seen_by_peer() if self.variant == "host" else self.loss_of(self.variant)

    def recover(self) -> None:
        assert self.moment
        if self.variant == "snapshot":
            self.cluster.run_while_stopped(self.server, f"svcnet store restore {self.file()} --force")
            self.cluster.store_returns_to(self.moment)
            self.replace_held_back_manifest()
            return
        if self.variant == "host" and not self.cluster.has_etcd:
            self.server.install(f"{actions.INSTALL} --restore {self.file()}")
            return

        if self.variant == "host":
            self.server.run(f"{actions.INSTALL} --restore {self.file()} --no-start")
        else:
            self.server.stop()
            self.server.run(f"svcnet restore {self.file()} {'--only-volumes' if self.variant == 'volumes' else ''}")
        must_rejoin = self.cluster.has_etcd and self.variant != "volumes"
        if must_rejoin:
            self.rejoin()
        self.server.start()
        if must_rejoin:
            assert self.server.manifest.exists() or not self.saved_manifest, "the backup's manifest is missing"
            self.catch_up()

    def replace_held_back_manifest(self) -> None:
        """A sole server that has returned to a copy since the snapshot may hold back its manifest, and must if that is older."""
        text = self.server.read_manifest()
        if self.cluster.has_etcd or self.cluster.returns == self.saved_returns or text in ("", self.saved_manifest):
            return

        saved_edition = edition_of(self.saved_manifest)
        answers = [HELD_BACK]
        if edition_of(text) >= saved_edition:
            answers.append(f"Manifests on {self.server.node}: 1 of 1")

        def answer() -> str | None:
            status = self.server.host.attempt("svcnet status").stdout
            return next((words for words in answers if words in status), None)

        if eventually(f"status has one of {answers}", answer) == HELD_BACK:
            time.sleep(MANIFEST_RETRY_SECONDS)
            found = self.cluster.config_maps()
            assert edition_in(found) == saved_edition, f"LOST: edition {edition_in(found)} has replaced {saved_edition}"
            lost = [page for page in re.findall(r"page-\d+", self.saved_manifest) if page not in found]
            assert not lost, f"LOST: the snapshot's {lost}"
            self.cluster.manifest += EDIT
            self.cluster.copy_manifest(self.server)


class Trial(Mishap):
    """A second cluster runs for a moment, with the same directories for volumes and snapshots, and is removed."""

    KIND = "trial"
    VARIANTS: ClassVar = {"removed": 3}

    def needs(self) -> set[object]:
        return {self.server.volumes}

    def loses_power(self) -> list[Server]:
        return []

    def begin(self) -> None:
        server = self.server
        server.stop()
        kubeconfig = f"/root/trial-{self.number}.yaml"
        server.run(
            f"systemd-run --collect --unit trial svcnet server --config /dev/null --data-dir {TRIAL} "
            f"--kubeconfig-out {kubeconfig} --node-name {server.node} --restart-grace-period 0s {SNAPSHOT_FLAGS} "
            f"--default-local-storage-path {server.volumes.directory} --snapshot-dir {server.snapshots.directory}"
        )

        name = f"trial-{self.number}"
        api = Api(server.host, server.host.path(kubeconfig))
        api.create("/api/v1/namespaces/default/persistentvolumeclaims", application.claim(name, server.node))
        spec = application.pod_spec(name) | {"nodeName": server.node}
        api.create("/api/v1/namespaces/default/pods", {"metadata": {"name": name}, "spec": spec})
        wait_until("the trial has a volume", lambda: any(server.volumes.path.glob(f"pvc-*_{name}")))

    def recover(self) -> None:
        self.server.run("if systemctl is-active trial; then systemctl stop trial; fi")
        self.server.stop()
        self.server.run(f"svcnet cleanup --data --data-dir {TRIAL}")
        assert not self.server.host.path(f"{TRIAL}/store").exists(), "the trial's store remains"
        self.server.application.check_disk(self.server.volumes.root)
        self.server.start()
