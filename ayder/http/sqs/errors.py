"""SQS errors, and the translation of the node's own errors into them.

Each error has two names. ``__type`` in the body selects the SDK's exception class. The header ``x-amzn-query-error`` has the
name from SQS's older Query protocol, which SDKs report as the error code so that existing programs keep working.
"""

from __future__ import annotations

from typing import Final

from ayder.http.errors import STATUS, abbreviated
from ayder.http.messages import Headers, Response
from ayder.http.sqs.responses import response
from ayder.model.errors import AyderError, ErrorCode

_SERVICE: Final = "AWS.SimpleQueueService."
_QUERY_CODES: Final = {
    "AccessDeniedException": "AccessDenied",
    "QueueDoesNotExist": _SERVICE + "NonExistentQueue",
    "QueueNameExists": "QueueAlreadyExists",
    **{
        name: _SERVICE + name
        for name in (
            "BatchEntryIdsNotDistinct", "BatchRequestTooLong", "EmptyBatchRequest", "InvalidBatchEntryId", "MessageNotInflight",
            "PurgeQueueInProgress", "QueueDeletedRecently", "TooManyEntriesInBatchRequest", "UnsupportedOperation",
        )
    },
}  # fmt: skip
"""The Query protocol's code for each error whose two names differ."""
_NAMES: Final = {
    ErrorCode.NOT_SUPPORTED: "UnsupportedOperation",
    ErrorCode.SCHEMA_MISMATCH: "InvalidMessageContents",
    ErrorCode.TOPIC_EXISTS: "QueueNameExists",
}
_NAMES_BY_STATUS: Final = {
    408: "RequestTimeout", 429: "RequestThrottled", 500: "InternalFailure", 503: "ServiceUnavailable", 504: "RequestTimeout",
    507: "OverLimit",
}  # fmt: skip


class SqsError(AyderError):
    """A rejected SQS request or batch entry. ``name`` is the error's name in the SQS API reference."""

    def __init__(self, name: str, message: str, status: int = 400) -> None:
        super().__init__(ErrorCode.INVALID_REQUEST, abbreviated(message))
        self.name = name
        self.status = status

    @property
    def query_code(self) -> str:
        return _QUERY_CODES.get(self.name, self.name)

    @property
    def fault(self) -> str:
        return "Sender" if self.status < 500 else "Receiver"

    def batch_entry(self, entry_id: str) -> dict[str, object]:
        return {"Id": entry_id, "SenderFault": True, "Code": self.query_code, "Message": self.message}


def invalid_value(message: str) -> SqsError:
    return SqsError("InvalidParameterValue", message)


def invalid_parameter(name: str, value: object, reason: str) -> SqsError:
    return invalid_value(f"Value {value} for parameter {name} is invalid. Reason: {reason}")


def missing_parameter(name: str) -> SqsError:
    return SqsError("MissingParameter", f"The request must contain the parameter {name}.")


def no_such_queue() -> SqsError:
    return SqsError("QueueDoesNotExist", "The specified queue does not exist.")


def translated(error: AyderError) -> SqsError:
    if isinstance(error, SqsError):
        return error
    if error.code in (ErrorCode.TOPIC_NOT_FOUND, ErrorCode.GROUP_NOT_FOUND):
        return no_such_queue()
    if error.code is ErrorCode.FORBIDDEN:
        return SqsError("AccessDeniedException", f"This access key lacks the scope {error.details['scope']!r}.", 403)
    if error.code is ErrorCode.UNAUTHORIZED:
        # The key was changed or removed while the request waited. The SDK's retry finds out whether it is still valid.
        return SqsError("ServiceUnavailable", "The access key changed while this request was waiting. Send it again.", 503)
    if error.code is ErrorCode.RATE_LIMITED:
        return SqsError("RequestThrottled", error.message.replace("token", "access key"), 429)
    status = STATUS[error.code]
    if status in _NAMES_BY_STATUS:
        return SqsError(_NAMES_BY_STATUS[status], error.message, status)
    return SqsError(_NAMES.get(error.code, "InvalidParameterValue"), error.message)


def retry_headers(error: AyderError) -> Headers:
    if "retry_after" not in error.details:
        return ()
    return ((b"retry-after", b"%d" % error.details["retry_after"]),)


def render(error: AyderError) -> Response:
    sqs = translated(error)
    body = {"__type": f"com.amazonaws.sqs#{sqs.name}", "message": sqs.message, "outcome": error.code.outcome.value}
    return response(body, sqs.status, ((b"x-amzn-query-error", f"{sqs.query_code};{sqs.fault}".encode()), *retry_headers(error)))
