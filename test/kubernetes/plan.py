"""What `run` asks of the program inside the sandbox."""

import json
from dataclasses import asdict, dataclass
from pathlib import Path

# Whose API the cluster has.
APIS = ("kubernetes", "svcnet")
FAMILIES = {"ipv4": [4], "ipv6": [6], "dual": [4, 6]}


@dataclass(frozen=True)
class Plan:
    # One of APIS.
    api: str
    # One of FAMILIES.
    family: str
    # The control group of all pods.
    cgroup: str
    # The folder with Kubernetes' programs.
    programs: str
    svcnet: str
    # Archives that every node loads.
    images: list[str]
    # Names of checks; all if there are none.
    checks: list[str]
    # Runs instead of the checks, if there is one.
    command: list[str]
    # One of lived_in.VARIANTS, or None for a fresh cluster.
    lived_in: str | None = None

    def write(self) -> str:
        return json.dumps(asdict(self))

    @classmethod
    def read(cls, text: str) -> "Plan":
        return cls(**json.loads(text))

    @property
    def versions(self) -> list[int]:
        return FAMILIES[self.family]

    @property
    def archives(self) -> list[Path]:
        return [Path(image) for image in self.images]
