"""Callers and requests, and their notation in a step: `CALLER [as CALLER] VERB PATH BODY`."""

from dataclasses import dataclass
from urllib.parse import urlsplit

from ..case import Json, Step

ADMIN = "admin"
ANONYMOUS = "anonymous"
NODE_PREFIX = "system:node:"
ACCOUNT_PREFIX = "system:serviceaccount:"

# These exist for the whole run. Steps change only the labels of GUARDED.
NAMESPACES = ("team-a", "team-b")
GUARDED = "guarded"
ACCOUNTS = ("robot", "builder")

READS = ("get", "list", "watch")
# Asks about the attributes in the body: the administrator with a SubjectAccessReview, or the caller about itself.
REVIEWS = ("review", "self-review")
# Followed by a path in a body, this stands for the object's UID, which differs between the servers.
UID_OF = "uid of "


@dataclass(frozen=True)
class Caller:
    """Written `USER,GROUP,…`. For impersonation, `uid=UID` and `KEY=VALUE` (an extra field) may follow."""

    user: str
    groups: tuple[str, ...] = ()
    extra: tuple[tuple[str, str], ...] = ()

    @classmethod
    def parse(cls, text: str) -> "Caller":
        user, *rest = text.split(",")
        pairs = (word.partition("=") for word in rest if "=" in word)
        return cls(user, tuple(word for word in rest if "=" not in word), tuple((key, value) for key, _, value in pairs))

    @property
    def category(self) -> str:
        """The subject of a difference, which rows of intended.toml select."""
        if self.user.startswith(NODE_PREFIX) and "system:nodes" in self.groups:
            return "node"
        return self.user if self.user in (ADMIN, ANONYMOUS) else "user"

    @property
    def authenticated_groups(self) -> list[str]:
        """The groups that authentication gives the caller. A SubjectAccessReview must list them."""
        groups = [*self.groups, "system:authenticated"]
        if self.user.startswith(ACCOUNT_PREFIX):
            groups += ["system:serviceaccounts", f"system:serviceaccounts:{self.user.split(':')[2]}"]
        return groups


@dataclass(frozen=True)
class Request:
    caller: Caller
    impersonated: Caller | None
    verb: str
    """A verb of RBAC, `apply`, or one of REVIEWS."""
    url: str
    body: Json

    @classmethod
    def parse(cls, step: Step) -> "Request":
        caller, *impersonation, verb = step.action.split()
        impersonated = Caller.parse(impersonation[-1]) if impersonation else None
        return cls(Caller.parse(caller), impersonated, verb, step.target, step.body)

    @property
    def path(self) -> str:
        return urlsplit(self.url).path

    @property
    def has_effect(self) -> bool:
        return self.verb not in (*READS, *REVIEWS) and "dryRun=All" not in self.url

    @property
    def subject(self) -> str:
        return (self.impersonated or self.caller).category

    @property
    def action(self) -> str:
        """`VERB RESOURCE[.GROUP][/SUBRESOURCE]` or `VERB /PATH`, the same for a request and for a review of it."""
        if self.verb in REVIEWS:
            asked = self.body or {}
            if "path" in asked:
                return f"{asked.get('verb', '')} {asked['path']}"
            return f"{asked.get('verb', '')} {qualified(*(asked.get(key, '') for key in ('group', 'resource', 'subresource')))}"

        match self.path.strip("/").split("/"):
            case ["api", _, *rest] if rest:
                group = ""
            case ["apis", group, _, *rest] if rest:
                pass
            case _:
                return f"{self.verb} {self.path}"
        if rest[0] == "namespaces" and len(rest) > 2 and rest[2] not in ("status", "finalize"):
            rest = rest[2:]
        return f"{self.verb} {qualified(group, rest[0], ''.join(rest[2:3]))}"

    @property
    def namespace(self) -> str:
        if self.verb in REVIEWS:
            return (self.body or {}).get("namespace", "")
        return self.path.partition("/namespaces/")[2].partition("/")[0]


def qualified(group: str, resource: str, subresource: str) -> str:
    return resource + (f".{group}" if group else "") + (f"/{subresource}" if subresource else "")


def account(namespace: str, name: str) -> str:
    return f"{ACCOUNT_PREFIX}{namespace}:{name}"


def node(name: str) -> str:
    return f"{NODE_PREFIX}{name},system:nodes"


def with_query(url: str, parameter: str) -> str:
    return f"{url}{'&' if '?' in url else '?'}{parameter}"


def dry(url: str) -> str:
    return with_query(url, "dryRun=All")
