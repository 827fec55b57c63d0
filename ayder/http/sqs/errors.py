"""SQS errors, and the translation of the node's own errors into them.

Each error has two names. ``__type`` in the body selects the SDK's exception class. The header ``x-amzn-query-error`` has the
name from the older XML protocol, which SDKs report as the error code so that existing programs keep working.
"""

from __future__ import annotations

from html import escape
from typing import Final

from ayder.http.errors import STATUS, abbreviated
from ayder.http.messages import Response
from ayder.http.sqs.responses import request_id, response
from ayder.model.errors import AyderError, ErrorCode

__all__ = ["SqsError", "invalid_parameter", "missing_parameter", "no_such_queue", "render", "xml_error"]

_SERVICE: Final = "AWS.SimpleQueueService."
_QUERY_CODES: Final = {
    "AccessDeniedException": "AccessDenied",
    "QueueDoesNotExist": _SERVICE + "NonExistentQueue",
    "QueueNameExists": "QueueAlreadyExists",
    **{
        name: _SERVICE + name
        for name in (
            "BatchEntryIdsNotDistinct", "BatchRequestTooLong", "EmptyBatchRequest", "InvalidBatchEntryId", "MessageNotInflight",
            "TooManyEntriesInBatchRequest", "UnsupportedOperation",
        )
    },
}  # fmt: skip
"""The XML protocol's code for each error whose two names differ."""
_NAMES: Final = {
    ErrorCode.NOT_SUPPORTED: "UnsupportedOperation",
    ErrorCode.SCHEMA_MISMATCH: "InvalidMessageContents",
    ErrorCode.TOPIC_EXISTS: "QueueNameExists",
}
_NAMES_BY_STATUS: Final = {
    429: "RequestThrottled", 500: "InternalFailure", 503: "ServiceUnavailable", 504: "RequestTimeout", 507: "OverLimit",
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

    def batch_entry(self, entry_id: str) -> dict[str, object]:
        """Return this error as an element of a batch response's ``Failed`` list."""
        return {"Id": entry_id, "SenderFault": True, "Code": self.query_code, "Message": self.message}


def invalid_parameter(name: str, value: object, reason: str) -> SqsError:
    return SqsError("InvalidParameterValue", f"Value {value} for parameter {name} is invalid. Reason: {reason}")


def missing_parameter(name: str) -> SqsError:
    return SqsError("MissingParameter", f"The request must contain the parameter {name}.")


def no_such_queue() -> SqsError:
    return SqsError("QueueDoesNotExist", "The specified queue does not exist.")


def _translated(error: AyderError) -> SqsError:
    if isinstance(error, SqsError):
        return error
    if error.code in (ErrorCode.TOPIC_NOT_FOUND, ErrorCode.GROUP_NOT_FOUND):
        return no_such_queue()
    if error.code is ErrorCode.FORBIDDEN:
        return SqsError("AccessDeniedException", f"This access key lacks the scope {error.details['scope']!r}.", 403)
    if error.code is ErrorCode.UNAUTHORIZED:
        # The key was changed or removed while the request waited. The SDK's retry finds out whether it is still valid.
        return SqsError("ServiceUnavailable", "The access key changed while this request was waiting. Send it again.", 503)
    status = STATUS[error.code]
    if status in _NAMES_BY_STATUS:
        return SqsError(_NAMES_BY_STATUS[status], error.message, status)
    return SqsError(_NAMES.get(error.code, "InvalidParameterValue"), error.message)


def render(error: AyderError) -> Response:
    """Return the SQS response for any error."""
    sqs = _translated(error)
    fault = "Sender" if sqs.status < 500 else "Receiver"
    headers = [(b"x-amzn-query-error", f"{sqs.query_code};{fault}".encode())]
    if "retry_after" in error.details:
        headers.append((b"retry-after", b"%d" % error.details["retry_after"]))
    body = {"__type": f"com.amazonaws.sqs#{sqs.name}", "message": sqs.message, "outcome": error.code.outcome.value}
    return response(body, sqs.status, tuple(headers))


def xml_error(error: SqsError) -> Response:
    """Return an error in the XML protocol, which is the only format that an older SDK can show to its user."""
    body = (
        f"<ErrorResponse><Error><Type>Sender</Type><Code>{error.query_code}</Code><Message>{escape(error.message)}</Message>"
        f"</Error><RequestId>{request_id().decode()}</RequestId></ErrorResponse>"
    )
    return Response(error.status, body.encode(), b"text/xml")
