"""The facts and rewrites of the comparison with Kubernetes apply to the intended input, and not to similar input."""

import unittest

from differential.cel import optional_old_self, optionals, unknown_fields
from differential.client import Answer
from differential.custom import emptied
from differential.custom.conflicts import is_spec_owned_in_other_versions
from differential.custom.schemas import PRESERVE, RULES

MANAGERS = [
    {"manager": "A", "operation": "Update", "apiVersion": "example.com/v1"},
    {"manager": "A", "operation": "Apply", "apiVersion": "example.com/v1", "subresource": "scale"},
    {"manager": "A", "operation": "Apply", "apiVersion": "example.com/v2"},
    {"manager": "B", "operation": "Apply", "apiVersion": "example.com/v1"},
]
OPEN = {"type": "object", PRESERVE: True}
SCHEMA = {"properties": {"a": OPEN, "ab": {"type": "object"}, "x-y": {"type": "array", "items": OPEN}}}


def is_in_other_versions(*managers: str, field: str = ".spec.a") -> bool:
    error = {"details": {"causes": [{"field": field, "message": f"conflict with {each}"} for each in managers]}}
    return is_spec_owned_in_other_versions(error, {"metadata": {"managedFields": MANAGERS}}, "v1")


def rewritten(rule: str, schema: dict) -> str:
    return unknown_fields.rewritten(schema | {RULES: [{"rule": rule}]})[RULES][0]["rule"]


class Facts(unittest.TestCase):
    def test_every_manager_of_the_spec_must_be_known_to_have_another_version(self) -> None:
        self.assertTrue(is_in_other_versions('"A"', '"B" using example.com/v2'))
        self.assertFalse(is_in_other_versions('"A"', field=".status.a"))
        for manager in ('"B"', '"C"', '"A" using example.com/v1', '"A" with subresource "scale"'):
            self.assertFalse(is_in_other_versions('"A"', manager), manager)

    def test_an_optional_value_is_not_an_optional_item(self) -> None:
        for argument in ("[?self.?a, 1]", "{?'a': self.?a}"):
            self.assertTrue(optionals.formats_optional_item(f"'%s'.format([{argument}])"), argument)
        for argument in ("self.?a", "[self.?a, 1]", "[1][?0]", "dyn([?self.?a])"):
            self.assertFalse(optionals.formats_optional_item(f"'%s'.format([{argument}])"), argument)

    def test_only_an_optional_of_an_optional_is_nested(self) -> None:
        error = "found no matching overload for '!_' applied to '(optional_type({}))'"
        self.assertTrue(optionals.is_nested(error.format("optional_type(int)")))
        for inner in ("int", "dyn", "list(optional_type(int))"):
            self.assertFalse(optionals.is_nested(error.format(inner)), inner)


class UnknownFields(unittest.TestCase):
    def test_a_comparison_gets_both_directions_and_messages_get_the_original(self) -> None:
        self.assertEqual(rewritten("self == oldSelf || a", OPEN), "( self == oldSelf ? oldSelf == self : false ) || a")
        for path in ("", ".a", ".x__dash__y", ".x__dash__y[0]"):
            rule = f"(oldSelf{path} == self{path})"
            self.assertNotEqual(rewritten(rule, SCHEMA), rule)
            self.assertEqual(unknown_fields.original(rewritten(rule, SCHEMA)), rule)

    def test_other_comparisons_are_unchanged(self) -> None:
        self.assertEqual(rewritten("self == oldSelf", {"type": "object"}), "self == oldSelf")
        for rule in ("oldSelf.ab == self.ab", "oldSelf.a.kind == self.a.kind", "self == self", "self == oldSelf.a"):
            self.assertEqual(rewritten(rule, SCHEMA), rule)


class Rewrites(unittest.TestCase):
    def test_an_optional_old_self_is_split_only_for_an_escaped_name(self) -> None:
        for name, count in (("x__dash__y", 2), ("ab", 1)):
            rule = {"rule": f"has(oldSelf.orValue(self).{name})", "optionalOldSelf": True}
            self.assertEqual(len(optional_old_self.rewritten(SCHEMA | {RULES: [rule]})[RULES]), count)

    def test_a_refusal_is_split_only_if_all_its_errors_are_nulls(self) -> None:
        nulls = [{"field": name, "message": f'Invalid value: "null": {name} in body must be of type array'} for name in "ab"]
        for causes, count in ((nulls, 2), ([*nulls, {"field": "c", "message": "Required value"}], 1)):
            refusal = Answer(422, {"message": "invalid: …", "details": {"causes": causes}})
            self.assertEqual(len(emptied.per_null((refusal, Answer(200, {})))), count)
