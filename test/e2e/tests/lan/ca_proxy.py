"""Adds to Pebble what the packaged version lacks: rate limits, deactivation by the CA, and renewal information.

    ca_proxy.py CERTIFICATE KEY

It listens on port 14001, and prints a line for each request: its path, and for a POST its payload. Files in /run/ca
change its behavior:

    limit        each new order gets 429, with a Retry-After of an hour
    deactivated  requests of the account whose URL is in the file get 403
    nonces       three of every four POST requests to a path get badNonce
    revoked      the next certificate that is asked about has a renewal window in the past
"""

import base64
import json
import ssl
import sys
from collections import Counter
from http.client import HTTPSConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

FILES = Path("/run/ca")
POSTS = Counter()
PEBBLE = ssl.create_default_context()
PEBBLE.check_hostname = False
PEBBLE.verify_mode = ssl.CERT_NONE


def decode(text):
    return json.loads(base64.urlsafe_b64decode(text + "==") or "{}")


class Handler(BaseHTTPRequestHandler):
    def serve(self):
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        signed = json.loads(body or "{}")
        account = decode(signed.get("protected", "")).get("kid")
        payload = decode(signed.get("payload", ""))
        sys.stdout.write(f"{self.path} {json.dumps(payload)}\n")
        sys.stdout.flush()

        deactivated = FILES / "deactivated"
        if self.path.startswith("/renewal-info/"):
            self.renewal_info()
        elif self.rejects_nonce():
            self.problem(400, "badNonce", "the nonce has expired", [])
        elif self.path == "/order-plz" and (FILES / "limit").exists():
            self.problem(429, "rateLimited", "too many new orders from this account", [("Retry-After", "3600")])
        elif deactivated.exists() and account == deactivated.read_text().strip():
            self.problem(403, "unauthorized", 'Account is not valid, has status "deactivated"', [])
        else:
            self.forward(body, payload)

    do_GET = do_HEAD = do_POST = serve

    def rejects_nonce(self):
        if self.command != "POST" or not (FILES / "nonces").exists():
            return False
        POSTS[self.path] += 1
        return POSTS[self.path] % 4 != 0

    def forward(self, body, payload):
        # Pebble builds its URLs from the Host header, so they lead back here.
        connection = HTTPSConnection("127.0.0.1", 14000, context=PEBBLE)
        connection.request(self.command, self.path, body or None, dict(self.headers))
        response = connection.getresponse()
        content = response.read()

        added = {}
        if self.path == "/dir":
            added = {"renewalInfo": f"https://{self.headers['Host']}/renewal-info"}
        elif "replaces" in payload and response.status == 201:
            added = {"replaces": payload["replaces"]}
        if added:
            content = json.dumps(json.loads(content) | added).encode()

        framing = ("content-length", "transfer-encoding")
        headers = [(name, value) for name, value in response.getheaders() if name.lower() not in framing]
        self.respond(response.status, headers, content)

    def renewal_info(self):
        year = 2000 if (FILES / "revoked").exists() else 2100
        (FILES / "revoked").unlink(missing_ok=True)
        window = {"start": f"{year}-01-01T00:00:00Z", "end": f"{year}-01-02T00:00:00Z"}
        self.respond(200, [("Retry-After", "21600")], json.dumps({"suggestedWindow": window}).encode())

    def problem(self, status, kind, detail, headers):
        problem = {"type": f"urn:ietf:params:acme:error:{kind}", "detail": detail}
        self.respond(status, headers, json.dumps(problem).encode())

    def respond(self, status, headers, content):
        self.send_response_only(status)
        for name, value in headers:
            self.send_header(name, value)
        self.send_header("Content-Length", str(len(content)))
        self.end_headers()
        self.wfile.write(content)


FILES.mkdir()
server = ThreadingHTTPServer(("0.0.0.0", 14001), Handler)
context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
context.load_cert_chain(*sys.argv[1:])
server.socket = context.wrap_socket(server.socket, server_side=True)
server.serve_forever()
