"""Whether two replies to one request amount to the same decision."""

import re

from ..difference import Difference
from .request import REVIEWS, Request
from .server import Reply

ALLOWED = "is allowed by svcnet only"
REFUSED = "is refused by svcnet only"
# An authorizer's refusal. Admission also returns 403, but may run before or after a check that returns 404, 409 or 422.
UNAUTHORIZED = re.compile(r'User "[^"]*" cannot (?P<verb>\w+) (resource|path) ')
POD_SECURITY_WARNING = re.compile(r'would violate PodSecurity \\"([^"\\]+)')


def compare(request: Request, reference: Reply, svcnet: Reply) -> list[Difference]:
    replies = (reference, svcnet)

    def difference(what: str, texts: list[str]) -> list[Difference]:
        return [Difference(request.subject, request.action, what, *texts)]

    # A request that fails later, with 404 for example, still shows that it passed authorization.
    passed = [succeeded(request, reply) for reply in replies]
    if not any(passed) and any(is_unauthorized(request, reply) for reply in replies):
        passed = [reply.status not in (401, 403) for reply in replies]
    if passed[0] != passed[1]:
        return difference(ALLOWED if passed[1] else REFUSED, [describe(request, reply) for reply in replies])

    if reference.accepted and svcnet.accepted:
        for what, observe in (("has other Pod Security warnings", warned_policies), ("runs as another user", user_info)):
            if observe(reference) != observe(svcnet):
                return difference(what, [repr(observe(reply)) for reply in replies])
    return []


def succeeded(request: Request, reply: Reply) -> bool:
    return reply.accepted and (request.verb not in REVIEWS or bool(reply.body["status"].get("allowed")))


def is_unauthorized(request: Request, reply: Reply) -> bool:
    refusal = UNAUTHORIZED.search(reply.body.get("message", "")) if reply.status == 403 else None
    if refusal and refusal["verb"] == "create" and request.verb in ("update", "apply"):
        # This second authorization, for a missing object, is as late as admission.
        return False
    return reply.status == 401 or refusal is not None


def describe(request: Request, reply: Reply) -> str:
    if request.verb in REVIEWS and reply.accepted:
        return "the review allows it" if succeeded(request, reply) else "the review denies it"
    return str(reply).partition("\n")[0]


def warned_policies(reply: Reply) -> list[str]:
    return POD_SECURITY_WARNING.findall(" ".join(reply.warnings))


def user_info(reply: Reply) -> tuple[str, list[str]] | None:
    if reply.body.get("kind") != "SelfSubjectReview":
        return None
    user = reply.body["status"]["userInfo"]
    return user["username"], sorted(user.get("groups", []))
