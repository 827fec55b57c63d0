"""A stand-in for a payment provider's library. Four test cards make it fail in different ways."""

import os
import signal
import time


class CardDeclined(Exception):
    """The payment failed, and a retry would not help."""


def charge(card: str, *, idempotency_key: str) -> str:
    """Charge a card, once for each key, and return the id of the payment."""
    _contact_bank(card)
    return f"payment-{idempotency_key}"


def refund(card: str, *, idempotency_key: str) -> str:
    """Pay a charge back, once for each key, and return the id of the payment."""
    _contact_bank(card)
    return f"refund-{idempotency_key}"


def _contact_bank(card: str) -> None:
    match card:
        case "test-declined":
            raise CardDeclined("the card was declined")
        case "test-error":
            time.sleep(0.1)
            raise ConnectionError("the payment provider closed the connection")
        case "test-hang":
            time.sleep(3600)
        case "test-crash":
            os.kill(os.getpid(), signal.SIGKILL)  # as the kernel does when memory runs out
