"""The operator of the lived-in cluster: admission and conversion webhooks, an aggregated API, and a web page."""

import base64
import json
import ssl
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from urllib.parse import parse_qs, urlsplit

import reports

REPORTS = f"/apis/{reports.GROUP_VERSION}"
HTTPS_PORT = 9443
HTTP_PORT = 9080
# The field of `spec` that holds the size, by version.
SIZE_FIELDS = {"lived-in.test/v1alpha1": "size", "lived-in.test/v1": "replicas"}

Json = dict[str, Any]


def labels_of(request: Json) -> Json:
    """The objects of DELETE and CONNECT requests are null, or have no metadata."""
    metadata = (request.get("object") or {}).get("metadata") or {}
    return metadata.get("labels") or {}


def mutate(request: Json) -> Json:
    if "lived-in.test/mutate" not in labels_of(request):
        return {"allowed": True}

    annotations = request["object"]["metadata"].get("annotations") or {}
    annotations["lived-in.test/mutated"] = "true"
    patch = [{"op": "add", "path": "/metadata/annotations", "value": annotations}]
    return {"allowed": True, "patchType": "JSONPatch", "patch": base64.b64encode(json.dumps(patch).encode()).decode()}


def validate(request: Json) -> Json:
    if "lived-in.test/forbidden" in labels_of(request):
        return {"allowed": False, "status": {"message": "the operator forbids this label"}}
    return {"allowed": True}


def convert(request: Json) -> Json:
    version = request["desiredAPIVersion"]
    for item in request["objects"]:
        spec = item.get("spec", {})
        field = SIZE_FIELDS[item["apiVersion"]]
        if field in spec:
            spec[SIZE_FIELDS[version]] = spec.pop(field)
        item["apiVersion"] = version
    return {"result": {"status": "Success"}, "convertedObjects": request["objects"]}


WEBHOOKS = {"/mutate": mutate, "/validate": validate, "/convert": convert}


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def log_message(self, format: str, *args: Any) -> None:
        pass

    def respond(self, code: int, body: bytes, content_type: str) -> None:
        self.send_response(code)
        self.send_header("Content-Type", content_type)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


class Page(Handler):
    def do_GET(self) -> None:
        if self.path.startswith("/authorize/") and self.headers["Authorization"] != "Bearer lived-in":
            self.respond(401, b"members only", "text/plain")
        else:
            self.respond(200, b"lived-in", "text/plain")

    def do_POST(self) -> None:
        """Accepts the records of DNS-01, as an endpoint of lego's httpreq."""
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.respond(200 if self.path in ("/dns/present", "/dns/cleanup") else 404, b"", "text/plain")


class Api(Handler):
    def route(self) -> None:
        url = urlsplit(self.path)
        body = json.loads(self.read_body() or "null")

        if url.path in WEBHOOKS:
            request = body.pop("request")
            body["response"] = WEBHOOKS[url.path](request) | {"uid": request["uid"]}
            code, answer = 200, body
        elif parse_qs(url.query).get("watch") in (["true"], ["1"]):
            code, answer = reports.failure(405, "MethodNotAllowed")
        else:
            code, answer = reports.handle(self.command, url.path, body)
        self.respond(code, json.dumps(answer).encode(), "application/json")

    do_GET = do_POST = do_DELETE = route

    def read_body(self) -> bytes:
        if self.headers.get("Transfer-Encoding") != "chunked":
            return self.rfile.read(int(self.headers.get("Content-Length", 0)))

        body = b""
        while size := int(self.rfile.readline(), 16):
            body += self.rfile.read(size)
            self.rfile.readline()
        self.rfile.readline()
        return body


class Server(ThreadingHTTPServer):
    request_queue_size = 128

    def handle_error(self, request: Any, client_address: Any) -> None:
        """Tests kill servers and cut links, so broken connections are normal."""


def start(address: str, certificate: Path, key: Path) -> None:
    """Serves in background threads."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificate, key)
    api = Server((address, HTTPS_PORT), Api)
    # The handshake belongs in the connection's thread: a paused client must not block the others.
    api.socket = context.wrap_socket(api.socket, server_side=True, do_handshake_on_connect=False)

    for server in (api, Server((address, HTTP_PORT), Page)):
        threading.Thread(target=server.serve_forever, daemon=True).start()
