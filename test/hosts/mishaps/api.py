"""The requests of kubectl, without the processor time that it takes to start."""

import base64
import functools
import http.client
import json
import re
import ssl
import tempfile
from collections.abc import Callable
from dataclasses import dataclass
from http import HTTPStatus
from pathlib import Path
from typing import Any, TypeVar

import lan
from host import WAIT_SECONDS, Host
from wait import until

Object = dict[str, Any]
T = TypeVar("T")
METADATA_LIST = "application/json;as=PartialObjectMetadataList;v=v1;g=meta.k8s.io"


def eventually(what: str, attempt: Callable[[], T | None]) -> T:
    """The first result that is not None."""
    results: list[T] = []

    def has_result() -> bool:
        if (result := attempt()) is not None:
            results.append(result)
        return bool(results)

    wait_until(what, has_result)
    return results[0]


def wait_until(what: str, holds: Callable[[], object], interval: float = 0.4) -> None:
    until(what, holds, WAIT_SECONDS, interval=interval)


def exchange(
    connection: http.client.HTTPConnection, method: str, path: str, body: Object | None = None, accept: str = "*/*"
) -> tuple[int, str]:
    """The status and body of the response."""
    media_type = "application/merge-patch+json" if method == "PATCH" else "application/json"
    headers = {"Content-Type": media_type, "Accept": accept}
    try:
        connection.request(method, path, json.dumps(body) if body else None, headers)
        response = connection.getresponse()
        return response.status, response.read().decode(errors="replace")
    except http.client.HTTPException as error:
        raise RuntimeError(f"{method} {path}: {error!r}") from error
    finally:
        connection.close()


@dataclass(frozen=True)
class Api:
    """One server's API. Requests are repeated until they are answered."""

    host: Host
    kubeconfig: Path

    def is_ready(self) -> bool:
        try:
            self._send("GET", "/readyz")
        except (OSError, RuntimeError):
            return False
        return True

    def get(self, path: str) -> Object:
        """Empty if the object does not exist."""
        return self._repeat("GET", path, None, HTTPStatus.NOT_FOUND)

    def items(self, path: str) -> dict[str, Object]:
        return {item["metadata"]["name"]: item for item in self._repeat("GET", path)["items"]}

    def metadata(self, path: str) -> list[Object]:
        """The objects of a collection, with only their metadata."""
        text = eventually(f"{self.host.name} lists {path}", lambda: self._send("GET", path, accept=METADATA_LIST))
        return list(json.loads(text)["items"] or [])

    def try_create(self, path: str, body: Object) -> bool:
        """Whether a single attempt was acknowledged."""
        try:
            self._send("POST", path, body)
        except (OSError, RuntimeError):
            return False
        return True

    def create(self, path: str, body: Object) -> None:
        self._repeat("POST", path, body, HTTPStatus.CONFLICT)

    def patch(self, path: str, body: Object) -> None:
        self._repeat("PATCH", path, body)

    def delete(self, path: str) -> None:
        self._repeat("DELETE", path, None, HTTPStatus.NOT_FOUND)

    def _repeat(self, method: str, path: str, body: Object | None = None, tolerated: int = 0) -> Object:
        what = f"{self.host.name} answers {method} {path}"
        text = eventually(what, lambda: self._send(method, path, body, tolerated))
        return dict(json.loads(text))

    def _send(self, method: str, path: str, body: Object | None = None, tolerated: int = 0, accept: str = "*/*") -> str:
        context = tls_context(self.kubeconfig.read_text())
        connection = http.client.HTTPSConnection(self.host.address, 6443, timeout=15, context=context)
        status, text = exchange(connection, method, path, body, accept)
        if status == tolerated:
            return "{}"
        if status >= HTTPStatus.MULTIPLE_CHOICES:
            raise RuntimeError(f"{method} {path}: {status} {text}")
        return text


@functools.cache
def tls_context(kubeconfig: str) -> ssl.SSLContext:
    """Uses the entries that were added last."""
    fields = {name: base64.b64decode(value) for name, value in re.findall(r"([a-z-]+)-data: (\S+)", kubeconfig)}
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(cadata=fields["certificate-authority"].decode())
    with tempfile.NamedTemporaryFile(dir=lan.STATE, buffering=0) as file:
        file.write(fields["client-certificate"] + fields["client-key"])
        context.load_cert_chain(file.name)
    return context
