"""A host with a server, an application, and a disk each for the data directory, volumes and snapshots."""

import json
from pathlib import Path

import loop_disk
from world import World

from mishaps.api import Api, wait_until
from mishaps.application import NAMESPACE, Application
from mishaps.drive import Drive, UserFiles
from mishaps.node import Node

# Some of the user's files have names like svcnet's own.
IN_DATA = ["notes.txt", "store-plans/2024.txt", "manifests/README.txt", "images/README.md", "snapshots/beach.jpg"]
IN_VOLUMES = ["photos/cat.jpg", "pvc-00000000-0000-4000-8000-000000000000_shop_old-{server}/table"]
IN_SNAPSHOTS = ["taxes.pdf", "scheduled-s1-20200101T000000Z.snapshot.kept"]
TRIAL = "/opt/trial"
ON_SYSTEM = ["etc/svcnet/notes.txt", "opt/trial/notes.txt", "opt/trial/manifests/README.txt"]


class Server(Node):
    def __init__(self, world: World, name: str) -> None:
        super().__init__(world, name)
        self.api = Api(self.host, self.host.path("/etc/svcnet/kubeconfig.yaml"))
        self.application = Application(self.host, self.api)

        self.data = Drive(self.host, "data", "svcnet", IN_DATA)
        self.volumes = Drive(self.host, "volumes", "", [file.format(server=name) for file in IN_VOLUMES])
        self.snapshots = Drive(self.host, "snapshots", "svcnet", IN_SNAPSHOTS)
        self.drives = {drive.name: drive for drive in (self.data, self.volumes, self.snapshots)}
        self.user_files = UserFiles(self.host.root, ON_SYSTEM)

        for drive in self.drives.values():
            self.host.path(drive.mount_point).mkdir()
            drive.connect()
        self._furnish()

    @property
    def data_directory(self) -> str:
        return self.data.directory

    @property
    def data_disk(self) -> Path:
        return self.data.root

    @property
    def manifest(self) -> Path:
        return self.data.path / "manifests/site.yaml"

    def read_manifest(self) -> str:
        return self.manifest.read_text() if self.manifest.exists() else ""

    # The machine

    def cut_power(self) -> None:
        for drive in self.drives.values():
            drive.disk.lose_unsynced_writes()
        self.host.cut_power()
        for drive in self.drives.values():
            drive.disk.unmount()
            drive.disk.mount()

    def power_on(self) -> None:
        lines = [
            f"{drive.disk.device} {drive.mount_point} ext4 {loop_disk.MOUNT_OPTIONS}\n"
            for drive in self.drives.values()
            if drive.is_connected
        ]
        (self.host.directory / "fstab").write_text("".join(lines))
        self.host.power_on()

    def erase_system(self) -> None:
        self.host.install_system()
        self.host.disk().mount()
        for drive in self.drives.values():
            self.host.path(drive.mount_point).mkdir()
        self._furnish()
        self.host.disk().unmount()

    def _furnish(self) -> None:
        self.world.download(self.host)
        self.user_files.create()

    # The administrator's commands

    def own_flags(self) -> str:
        return f"--node-name {self.node} --data-dir {self.data.directory} --snapshot-dir {self.snapshots.directory}"

    def stop(self) -> None:
        self.run("svcnet stop")

    def start(self) -> None:
        self.run("systemctl start svcnet-containerd svcnet-server svcnet-kubelet")

    def wait_for_kubelet(self) -> None:
        """Pods outlive a kubelet that is locked out, so this checks that it and the API trust each other."""
        request = f"kubectl get --raw /api/v1/nodes/{self.node}/proxy/healthz"
        wait_until(f"the kubelet of {self.name} answers", lambda: self.run(request), interval=1)

    def wait(self) -> None:
        wait_until(f"the API of {self.name} is ready", self.api.is_ready)

    def log(self) -> str:
        return self.run("journalctl --boot --output cat --unit svcnet-server --unit svcnet-etcd")

    def reattach_volume(self) -> None:
        """Restores or adopts the application's volume, according to the state that svcnet lists."""
        claim = f"{NAMESPACE}/{self.application.name}"

        def is_attached() -> bool:
            report = json.loads(self.run("svcnet volume list -o json"))
            states = {volume["state"] for volume in report["volumes"] if volume["claim"] == claim}
            if "trash" in states or ("released" in states and not self.application.awaits_trash):
                self.run(f"svcnet volume restore {claim} --replace")
            elif states & {"orphaned", "moved"}:
                self.run(f"svcnet volume adopt {claim} --replace")
            elif "bound" not in states or not self.application.volume():
                raise RuntimeError(f"svcnet lists {json.dumps(report, indent=1)}")
            return True

        wait_until(f"{claim} has its volume again", is_attached, interval=1)
        self.application.binding += 1
        self.application.is_detached = self.application.awaits_trash = False
        self.application.deploy()

    def check_disks(self) -> None:
        self.application.check_disk(self.volumes.root)
        self.user_files.check()
        for drive in self.drives.values():
            drive.user_files.check()
            misplaced = drive.misplaced_files()
            assert not misplaced, f"svcnet wrote to the system disk while {drive.mount_point} was absent: {misplaced}"
