"""A client of one API server, from any thread in any network namespace."""

import base64
import http.client
import json
import ssl
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from .namespaces import inside

JSON = "application/json"
MERGE = "application/merge-patch+json"
STRATEGIC = "application/strategic-merge-patch+json"
APPLY = "application/apply-patch+yaml"


@dataclass(frozen=True)
class Answer:
    status: int
    body: dict[str, Any]
    warnings: tuple[str, ...] = ()

    @property
    def accepted(self) -> bool:
        return self.status < 300

    def __str__(self) -> str:
        return "accepts" if self.accepted else f"{self.status} {self.body.get('message', self.body)}"


class Client:
    """Keeps one connection, which it opens in the server's network namespace."""

    def __init__(self, namespace: str, kubeconfig: Path) -> None:
        # The tests of scripts import this module with the standard library alone.
        import yaml

        config = yaml.safe_load(kubeconfig.read_text())
        host, port = config["clusters"][0]["cluster"]["server"].removeprefix("https://").rsplit(":", 1)
        user = config["users"][0]["user"]
        # Both servers made their certificates a moment ago, for this run.
        context = ssl.create_default_context()
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
        self.headers = {"Accept": JSON}
        if "token" in user:
            self.headers["Authorization"] = f"Bearer {user['token']}"
        else:
            with tempfile.NamedTemporaryFile() as file:
                for key in ("client-certificate-data", "client-key-data"):
                    file.write(base64.b64decode(user[key]) + b"\n")
                file.flush()
                context.load_cert_chain(file.name)
        self.namespace = namespace
        self.connection = http.client.HTTPSConnection(host, int(port), context=context, timeout=30)

    def ask(self, method: str, path: str, body: Any = None, content_type: str = JSON, accept: str = "") -> Answer:
        headers = self.headers | {"Content-Type": content_type} | ({"Accept": accept} if accept else {})
        data = None if body is None else json.dumps(body)
        try:
            return self.once(method, path, data, headers)
        except (http.client.HTTPException, OSError):
            # Servers close idle connections.
            self.connection.close()
            return self.once(method, path, data, headers)

    def watch(self, path: str, version: str) -> Iterator[dict[str, Any]]:
        """The events after that version. The watch occupies the connection."""
        self.connection.close()
        with inside(self.namespace):
            self.connection.connect()
        self.connection.sock.settimeout(None)
        self.connection.request("GET", f"{path}?watch=true&resourceVersion={version}", headers=self.headers)
        response = self.connection.getresponse()
        if response.status == 200:
            yield from (json.loads(line) for line in response if line.endswith(b"\n"))

    def once(self, method: str, path: str, data: str | None, headers: dict[str, str]) -> Answer:
        if self.connection.sock is None:
            with inside(self.namespace):
                self.connection.connect()
        self.connection.request(method, path, data, headers)
        response = self.connection.getresponse()
        text = response.read()
        try:
            return Answer(response.status, json.loads(text) if text else {}, tuple(response.headers.get_all("Warning", ())))
        except ValueError:
            return Answer(response.status, {"message": text.decode(errors="replace")})
