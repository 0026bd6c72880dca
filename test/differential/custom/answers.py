"""The comparable content of answers about definitions and custom resources."""

import json
import re
from copy import deepcopy

from ..case import Json
from ..client import Answer
from ..difference import Difference, acceptance, fields
from ..stored import CHOSEN

# The value in an error of strict decoding, which has the server's timestamps.
PATCHED = re.compile(r'^(patch: .*?Invalid value: )".*"(?=: strict decoding error)', re.DOTALL)
# Server-side apply stops at the first undeclared field, in the order of Go's maps.
MISTYPED = re.compile(r"^(failed to create typed \w+ object \(.*?\)): .*", re.DOTALL)
# kube-apiserver appends the current nanosecond to the name of a rule's type.
SELF_TYPE = re.compile(r"selfType\d+")
# CEL names the Go type of a value that cannot be an index.
QUALIFIER = re.compile(r"(invalid qualifier type): (map\[string\]interface \{\}|\[\]interface \{\}|[\w.*]+)")
AGE = re.compile(r"(\d+[smhdy]){1,2}")


def compare(subject: str, answers: tuple[Answer, Answer], group: str = "") -> list[Difference]:
    if group:
        answers = without_group(answers[0], group), without_group(answers[1], group)
    kubernetes, svcnet = answers
    if kubernetes.accepted != svcnet.accepted:
        return acceptance(subject, kubernetes, svcnet)
    if kubernetes.status == 500 and svcnet.status != 500:
        # One difference, so that a row of the table can name the internal error.
        return [Difference(subject, "", "fails in Kubernetes only", str(kubernetes), str(svcnet))]
    if kubernetes.status == 409 and svcnet.status != 409:
        # Likewise for the conflict, without which svcnet proceeds to validation.
        return [Difference(subject, "", "conflicts in Kubernetes only", str(kubernetes), str(svcnet))]
    if not kubernetes.accepted:
        return fields(f"{subject}, refused by both", refusal(kubernetes), refusal(svcnet))

    documents = [
        {"code": answer.status, "warnings": sorted(set(answer.warnings))} | comparable(answer.body) for answer in answers
    ]
    return fields(subject, *documents)


def without_group(answer: Answer, group: str) -> Answer:
    """Replaces the label that differs between plays, so that a difference is recognized when it repeats."""
    label = group.partition(".")[0]
    body = json.loads(json.dumps(answer.body).replace(label, "group"))
    return Answer(answer.status, body, tuple(text.replace(label, "group") for text in answer.warnings))


def without_go_names(text: str) -> str:
    return QUALIFIER.sub(r"\1", SELF_TYPE.sub("selfType", text))


def refusal(answer: Answer) -> Json:
    """Kubernetes reports errors in the order of Go's maps, and some of them twice."""
    causes = (answer.body.get("details") or {}).get("causes") or []
    texts = {f"{cause.get('field')}: {cause.get('reason')}: {cause.get('message')}" for cause in causes}
    texts = {without_go_names(PATCHED.sub(r"\1(the patched object)", text)) for text in texts}
    message = "" if texts else MISTYPED.sub(r"\1", answer.body.get("message", ""))
    return {"code": answer.status, "reason": answer.body.get("reason"), "message": message, "causes": sorted(texts)}


def comparable(document: Json) -> Json:
    """Without what each server chooses by itself."""
    document = deepcopy(document)
    metadata = document.get("metadata") or {}
    if managers := metadata.get("managedFields"):
        document["managedFields"] = {manager(entry): entry.get("fieldsV1") for entry in managers}
    for key in (*CHOSEN, "continue"):
        metadata.pop(key, None)
    if "deletionTimestamp" in metadata:
        metadata["deletionTimestamp"] = "(a time)"

    match document.get("kind"):
        case "Status":
            (document.get("details") or {}).pop("uid", None)
        case "Table":
            document["rows"] = [[cell(value) for value in row["cells"]] for row in document.get("rows") or []]
        case "CustomResourceDefinition":
            # Controllers write the status, under names and in an order of their own.
            document.pop("managedFields", None)
            conditions = document.get("status", {}).pop("conditions", None) or []
            document["conditions"] = {each["type"]: [each["status"], each["reason"], each["message"]] for each in conditions}
        case "APIResourceList":
            document["resources"] = {entry["name"]: resource(entry) for entry in document["resources"]}
        case _ if isinstance(document.get("items"), list):
            document["items"] = [comparable(item) for item in document["items"]]
    return document


def manager(entry: Json) -> str:
    return " ".join(entry.get(key, "") for key in ("manager", "operation", "apiVersion", "subresource")).strip()


def cell(value: Json) -> Json:
    return "(an age)" if isinstance(value, str) and AGE.fullmatch(value) else value


def resource(entry: Json) -> Json:
    return {key: item for key, item in entry.items() if key != "storageVersionHash"} | {"verbs": sorted(entry["verbs"])}
