"""Finds the versions in which the managers of a conflict wrote. The error states that only for updates."""

import re

from ..case import Json

MANAGER = re.compile(r'conflict with "([^"]*)"(?: with subresource "(\w+)")?(?: using (\S+))?')


def is_spec_owned_in_other_versions(error: Json, stored: Json, version: str) -> bool:
    """Whether the error has conflicts in the spec, and all of them are with managers of other versions."""
    causes = (error.get("details") or {}).get("causes") or []
    found = {version_of(cause, stored) for cause in causes if cause.get("field", "").startswith(".spec")}
    return bool(found) and found.isdisjoint({version, None})


def version_of(cause: Json, stored: Json) -> str | None:
    manager = MANAGER.match(cause["message"])
    if not manager:
        return None

    name, subresource, updated = manager.groups()
    if updated:
        return updated.rpartition("/")[2]
    for entry in stored.get("metadata", {}).get("managedFields", []):
        if (entry["manager"], entry["operation"], entry.get("subresource")) == (name, "Apply", subresource):
            return entry["apiVersion"].rpartition("/")[2]
    return None
