"""Certificate authorities of the sandbox."""

from dataclasses import dataclass
from pathlib import Path

from lan import STATE
from machine import command

REQUEST = ("openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-days", "2")


@dataclass(frozen=True)
class Authority:
    name: str

    @property
    def certificate(self) -> Path:
        return STATE / f"{self.name}-ca.crt"

    @property
    def key(self) -> Path:
        return STATE / f"{self.name}-ca.key"

    def create(self) -> None:
        command(
            *REQUEST,
            *("-subj", f"/CN={self.name} CA"),
            # Python 3.13 rejects an authority without this extension.
            *("-addext", "keyUsage=critical,keyCertSign"),
            *("-keyout", str(self.key), "-out", str(self.certificate)),
        )

    def issue(self, *names: str) -> tuple[Path, Path]:
        """The certificate and key of a server."""
        certificate = STATE / f"{names[0]}.crt"
        key = STATE / f"{names[0]}.key"
        alternatives = [f"IP:{name}" if name[0].isdigit() else f"DNS:{name}" for name in names]
        command(
            *REQUEST,
            *("-CA", str(self.certificate), "-CAkey", str(self.key), "-subj", f"/CN={names[0]}"),
            *("-addext", "basicConstraints=CA:FALSE"),
            *("-addext", "subjectAltName=" + ",".join(alternatives)),
            *("-keyout", str(key), "-out", str(certificate)),
        )
        return certificate, key


# The only authority that hosts trust by default.
PUBLIC = Authority("public")
PRIVATE = Authority("private")
