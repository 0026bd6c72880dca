"""Sends requests to one API server as any caller."""

import http.client
import json
import ssl
from dataclasses import dataclass

from ..case import Json
from ..client import APPLY, JSON, MERGE, Answer, Client
from ..namespaces import inside
from ..programs import Failure
from .request import (
    ACCOUNT_PREFIX,
    ADMIN,
    ANONYMOUS,
    UID_OF,
    Caller,
    Request,
    with_query,
)

METHODS = {
    "get": "GET",
    "list": "GET",
    "watch": "GET",
    "create": "POST",
    "update": "PUT",
    "patch": "PATCH",
    "apply": "PATCH",
    "delete": "DELETE",
    "deletecollection": "DELETE",
}
CONTENT_TYPES = {"patch": MERGE, "apply": APPLY}
PARAMETERS = {"watch": "watch=true", "apply": "fieldManager=test&force=true"}
REVIEW_API = "authorization.k8s.io/v1"
UNKNOWN_UID = "00000000-0000-4000-8000-000000000000"
TOKEN_SECONDS = 7 * 24 * 3600

Headers = list[tuple[str, str]]


@dataclass(frozen=True)
class Reply(Answer):
    warnings: tuple[str, ...] = ()


class Server:
    """ServiceAccounts authenticate with tokens of their own. The administrator impersonates all other users."""

    def __init__(self, admin: Client) -> None:
        self.admin = admin
        self.tokens: dict[str, str] = {}

        # A client certificate takes precedence over a token, so tokens need a connection without one.
        context = ssl.create_default_context()
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
        self.plain = http.client.HTTPSConnection(admin.connection.host, admin.connection.port, context=context, timeout=30)

    def send(self, request: Request) -> Reply:
        if request.verb == "review":
            request = review(request, Caller(ADMIN), "SubjectAccessReview")
        elif request.verb == "self-review":
            request = review(request, request.caller, "SelfSubjectAccessReview")

        body = self.with_uids(request.body)
        if request.verb == "update":
            # As `kubectl edit` does it: the body is a change of the stored object.
            stored = self.admin.ask("GET", request.path.removesuffix("/finalize"))
            body = merged(stored.body if stored.accepted else {}, body)

        connection, headers = self.credentials(request.caller)
        if request.impersonated:
            headers += impersonation(request.impersonated)
        try:
            return self.exchange(connection, request, headers, body)
        except (http.client.HTTPException, OSError):
            # Servers close idle connections.
            connection.close()
            return self.exchange(connection, request, headers, body)

    def credentials(self, caller: Caller) -> tuple[http.client.HTTPSConnection, Headers]:
        if caller.user == ANONYMOUS:
            return self.plain, []
        if caller.user.startswith(ACCOUNT_PREFIX):
            return self.plain, [("Authorization", f"Bearer {self.token(caller.user)}")]
        headers = [(name, value) for name, value in self.admin.headers.items() if name == "Authorization"]
        return self.admin.connection, headers if caller.user == ADMIN else headers + impersonation(caller)

    def token(self, user: str) -> str:
        if user not in self.tokens:
            namespace, name = user.removeprefix(ACCOUNT_PREFIX).split(":")
            body = {
                "apiVersion": "authentication.k8s.io/v1",
                "kind": "TokenRequest",
                "spec": {"expirationSeconds": TOKEN_SECONDS},
            }
            answer = self.admin.ask("POST", f"/api/v1/namespaces/{namespace}/serviceaccounts/{name}/token", body)
            if not answer.accepted:
                raise Failure(f"cannot get a token for {user}: {answer}")
            self.tokens[user] = answer.body["status"]["token"]
        return self.tokens[user]

    def with_uids(self, value: Json) -> Json:
        if isinstance(value, dict):
            return {key: self.with_uids(item) for key, item in value.items()}
        if isinstance(value, list):
            return [self.with_uids(item) for item in value]
        if isinstance(value, str) and value.startswith(UID_OF):
            found = self.admin.ask("GET", value.removeprefix(UID_OF))
            return found.body["metadata"]["uid"] if found.accepted else UNKNOWN_UID
        return value

    def exchange(self, connection: http.client.HTTPSConnection, request: Request, headers: Headers, body: Json) -> Reply:
        if connection.sock is None:
            with inside(self.admin.namespace):
                connection.connect()

        # `HTTPConnection.request` cannot repeat a header, which Impersonate-Group needs.
        data = b"" if body is None else json.dumps(body).encode()
        url = with_query(request.url, PARAMETERS[request.verb]) if request.verb in PARAMETERS else request.url
        connection.putrequest(METHODS[request.verb], url)
        for name, value in headers:
            connection.putheader(name, value)
        connection.putheader("Accept", f"{JSON}, */*")
        connection.putheader("Content-Type", CONTENT_TYPES.get(request.verb, JSON))
        connection.putheader("Content-Length", str(len(data)))
        connection.endheaders(data)

        response = connection.getresponse()
        if request.verb == "watch" and response.status == 200:
            connection.close()
            return Reply(response.status, {})
        text = response.read()
        is_json = text.startswith(b"{") and response.headers.get_content_type() == JSON
        document = json.loads(text) if is_json else {"message": text[:200].decode(errors="replace")}
        return Reply(response.status, document, tuple(response.headers.get_all("Warning", ())))


def impersonation(caller: Caller) -> Headers:
    headers = [("Impersonate-User", caller.user), *(("Impersonate-Group", group) for group in caller.groups)]
    for key, value in caller.extra:
        headers.append(("Impersonate-Uid" if key == "uid" else f"Impersonate-Extra-{key}", value))
    return headers


def review(request: Request, sender: Caller, kind: str) -> Request:
    """The request that creates a review of the attributes in the body of `request`."""
    attributes = request.body or {}
    spec: dict[str, Json] = {"nonResourceAttributes" if "path" in attributes else "resourceAttributes": attributes}
    if sender != request.caller:
        spec |= {"user": request.caller.user, "groups": request.caller.authenticated_groups}
    body = {"apiVersion": REVIEW_API, "kind": kind, "spec": spec}
    return Request(sender, None, "create", f"/apis/{REVIEW_API}/{kind.lower()}s", body)


def merged(document: Json, patch: Json) -> Json:
    """JSON Merge Patch, RFC 7386."""
    if not isinstance(patch, dict):
        return patch
    result = dict(document) if isinstance(document, dict) else {}
    for key, value in patch.items():
        if value is None:
            result.pop(key, None)
        else:
            result[key] = merged(result.get(key), value)
    return result
