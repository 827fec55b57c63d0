"""Explanations of the reason codes with which a request for a queue's job, such as a cancellation, can be rejected."""

from typing import Final

_EXPLANATIONS: Final = {
    "leased": "a worker is processing it",
    "finished": "it is already finished",
    "not_found": "there is no such record",
    "not_leased": "no worker holds it",
    "not_dead": "it is not among the dead letters",
    "too_early": "an earlier record of its partition is unfinished",
    "not_moved": "it is too large for the dead-letter topic",
    "too_many": "too many unread records of its partition are cancelled or set to run now",
}


def explain_refusal(reason: str) -> str:
    """Return a clause that can follow "because". A reason that only a later release knows is returned unchanged."""
    return _EXPLANATIONS.get(reason, reason)
