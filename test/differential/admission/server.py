"""A webhook server on the loopback interface of one side. The path `/NAME/BEHAVIOUR` selects its response."""

import base64
import json
import socket
import ssl
import subprocess
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from ..case import Json
from ..namespaces import inside

ADDRESS = "127.0.0.1"
PORT = 9443
# The server holds this port without listening, so that connections are refused.
CLOSED_PORT = 9444

# Fields of the response, by behaviour.
RESPONSES: dict[str, Json] = {
    "allow": {},
    "warn": {"warnings": ["first", 'with "quotes"', "first"]},
    "deny": {"allowed": False},
    "deny-403": {"allowed": False, "status": {"code": 403, "reason": "Forbidden", "message": "is forbidden"}},
    "deny-200": {"allowed": False, "status": {"code": 200, "message": "is no success"}},
    "deny-reason": {"allowed": False, "status": {"code": 409, "reason": "Conflict"}, "warnings": ["denied"]},
    "other-uid": {"uid": "other"},
    "no-patch-type": {"patch": "W10="},
    "no-patch": {"patchType": "JSONPatch"},
}
PATCHES: dict[str, Json] = {"empty-patch": [], "malformed-patch": {"op": "add"}}
# These follow the operation of `append`. After a patch without effect, kube-apiserver may or may not reinvoke webhooks.
EXTRA_OPERATIONS: dict[str, Json] = {
    "failing-patch": [{"op": "remove", "path": "/missing"}],
    "invalid-label": [{"op": "add", "path": "/metadata/labels", "value": {"a b": "c"}}],
    "unknown-field": [{"op": "add", "path": "/unknown", "value": 1}],
    "replicas": [{"op": "add", "path": "/spec/replicas", "value": 7}],
    "no-replicas": [{"op": "remove", "path": "/spec/replicas"}],
    "mistyped": [{"op": "add", "path": "/metadata/labels", "value": 1}],
}
# `label` is idempotent. `append` changes the object at each call, so that the object shows the order of calls.
MUTATIONS = ("label", "append")
FAULTS = ("http-500", "not-json", "no-response", "no-kind", "truncated")


def create_certificate(folder: Path) -> str:
    """Returns the `caBundle`. rustls does not accept a CA's certificate as a server's, so there are two."""
    new = ("openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes")
    authority = ("-subj", "/CN=authority", "-keyout", "ca.key", "-out", "ca.crt")
    server = ("-subj", "/CN=webhook", "-keyout", "tls.key", "-out", "tls.crt", "-CA", "ca.crt", "-CAkey", "ca.key")
    extensions = ("-addext", f"subjectAltName=IP:{ADDRESS}", "-addext", "basicConstraints=CA:FALSE")
    for command in ((*new, *authority), (*new, *server, *extensions)):
        subprocess.run(command, cwd=folder, check=True, capture_output=True)
    return base64.b64encode((folder / "ca.crt").read_bytes()).decode()


class Server(ThreadingHTTPServer):
    request_queue_size = 64

    def __init__(self, namespace: str, certificates: Path) -> None:
        with inside(namespace):
            super().__init__((ADDRESS, PORT), Handler, bind_and_activate=False)
            self.closed = socket.socket()
        self.closed.bind((ADDRESS, CLOSED_PORT))
        # `server_bind` would look up the address in DNS.
        self.socket.bind((ADDRESS, PORT))
        self.server_activate()

        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(certificates / "tls.crt", certificates / "tls.key")
        self.socket = context.wrap_socket(self.socket, server_side=True, do_handshake_on_connect=False)
        self.reviews: list[tuple[str, Json]] = []
        """What the server has received, with the names of the webhooks."""
        threading.Thread(target=self.serve_forever, daemon=True).start()


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    server: Server

    def handle(self) -> None:
        try:
            super().handle()
        except OSError:
            # API servers drop connections that they no longer need, also during the handshake.
            self.close_connection = True

    def do_POST(self) -> None:
        name, behaviour = self.path.partition("?")[0].strip("/").split("/")
        review = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        self.server.reviews.append((name, review))

        body = b"text" if behaviour == "not-json" else json.dumps(reply(name, behaviour, review)).encode()
        self.send_response(500 if behaviour == "http-500" else 200)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        if behaviour == "truncated":
            body = body[:-1]
            self.close_connection = True
        self.wfile.write(body)

    def log_message(self, format: str, *args: object) -> None:
        """Requests are recorded in `reviews` instead."""


def reply(name: str, behaviour: str, review: Json) -> Json:
    response = {"uid": review["request"]["uid"], "allowed": True} | RESPONSES.get(behaviour, {})
    if behaviour == "warn-name":
        response["warnings"] = [name]
    operations = patch(name, behaviour, review["request"].get("object") or {})
    if operations is not None:
        response |= {"patchType": "JSONPatch", "patch": base64.b64encode(json.dumps(operations).encode()).decode()}

    kind = {} if behaviour == "no-kind" else {"apiVersion": review["apiVersion"], "kind": review["kind"]}
    return kind if behaviour == "no-response" else kind | {"response": response}


def patch(name: str, behaviour: str, document: Json) -> Json:
    metadata = document.get("metadata", {})
    if behaviour == "label":
        labels = (metadata.get("labels") or {}) | {"mutated": "yes"}
        return [{"op": "add", "path": "/metadata/labels", "value": labels}]
    if behaviour == "append" or behaviour in EXTRA_OPERATIONS:
        calls = (metadata.get("annotations") or {}).get("calls", "")
        append = {"op": "add", "path": "/metadata/annotations", "value": {"calls": f"{calls} {name}"}}
        return [append, *EXTRA_OPERATIONS.get(behaviour, [])]
    return PATCHES.get(behaviour)
