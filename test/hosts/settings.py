"""What `run` passes to `inside`."""

import dataclasses
import json


@dataclasses.dataclass(frozen=True)
class Settings:
    cgroup: str
    svcnet: str
    # The binary and the text of install.sh of the earlier release, if a chapter needs them.
    released_svcnet: str
    released_script: str
    chapters: list[str]
    serves_etcd: bool
    # What runs instead of chapters, and beside how many hosts.
    command: list[str]
    hosts: int
    on_failure: str
    is_verbose: bool

    def write(self) -> str:
        return json.dumps(dataclasses.asdict(self))

    @classmethod
    def read(cls, text: str) -> "Settings":
        return cls(**json.loads(text))
