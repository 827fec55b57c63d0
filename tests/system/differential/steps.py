"""What a release did with a case, and the rule by which this checkout is compared with the previous release."""

import re
from functools import reduce
from typing import Any, NamedTuple


class Step(NamedTuple):
    """One action of a case, and its outcome in one release."""

    action: str
    is_accepted: bool
    result: Any
    """What a program would see, without warnings and times; or the error."""


class Difference(NamedTuple):
    """A step that the release accepted, and that this checkout rejects or gives another result."""

    expected: Step
    actual: Step

    def is_listed_in(self, entry):
        """Return whether a ``[[generated]]`` entry of ``differences.toml`` describes this difference."""
        if not re.search(entry["action"], self.expected.action):
            return False
        if not re.search(entry.get("was", ""), str(self.expected.result)):
            return False
        if "replace" in entry:
            return self.actual.is_accepted and str(self.actual.result) in _replaced(str(self.expected.result), entry["replace"])
        if "error" not in entry:
            return self.actual.is_accepted
        return not self.actual.is_accepted and bool(re.search(entry["error"], str(self.actual.result)))


def _replaced(text, groups):
    """Return the texts that result from applying any of these groups of replacements."""
    texts = [text]
    for pairs in groups:
        texts += [reduce(lambda result, pair: re.sub(*pair, result), pairs, text) for text in texts]
    return texts


def differences(actual_steps, expected_steps, *, is_stateful):
    """Yield the differences in the steps that the release accepted.

    If the steps depend on each other, the two are in different states once they have disagreed, so the comparison ends there.
    """
    for position, actual in enumerate(actual_steps):
        expected = expected_steps[position]
        if _agree(expected, actual):
            continue
        if expected.is_accepted:
            yield Difference(expected, actual)
        if is_stateful:
            return


def _agree(expected, actual):
    if expected.is_accepted and actual.is_accepted:
        return _includes(actual.result, expected.result)
    return expected.is_accepted == actual.is_accepted


def _includes(actual, expected):
    """Compare like ``==``, except that a response may gain fields. Stored values are compared as text, so they may not."""
    if isinstance(actual, dict) and isinstance(expected, dict):
        return all(name in actual and _includes(actual[name], item) for name, item in expected.items())
    if isinstance(actual, list) and isinstance(expected, list):
        return len(actual) == len(expected) and all(map(_includes, actual, expected))
    return actual == expected
