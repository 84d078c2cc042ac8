"""What a failed request to S3 means: its errno, what to do about it, and whether it may have been executed."""

from __future__ import annotations

import logging
from http import HTTPStatus
from typing import Any, NamedTuple

from laila.pools.backends.server import system_reason

ACCESS_ADVICE = "check the bucket, the credentials and their permissions"
THROTTLED = (
    "SlowDown",
    "TooManyRequests",
    "429",
    "Throttling",
    "ThrottlingException",
    "KMS.ThrottlingException",
)
EXPIRED = ("ExpiredToken", "TokenRefreshRequired")
UNEXPLAINED = "400"
"""The code of a refused HEAD request, whose answer has no body. That is all it says of expired credentials."""
REASONS = {
    **dict.fromkeys(
        ("AccessDenied", "InvalidAccessKeyId", "SignatureDoesNotMatch", "403", *EXPIRED), "EACCES"
    ),
    **dict.fromkeys((*THROTTLED, "503"), "EBUSY"),
    **dict.fromkeys(("InternalError", "500"), "EIO"),
    "NoSuchBucket": "ENOENT",
    "QuotaExceeded": "EDQUOT",
    "XMinioStorageFull": "ENOSPC",
    "EntityTooLarge": "EFBIG",
}
_NOT_OFFERED = (
    "NotImplemented",
    "501",
    "InvalidRequest",
    "InvalidArgument",
    "MethodNotAllowed",
    "MissingContentMD5",
)


class Failure(NamedTuple):
    reason: str
    advice: str
    is_refused: bool
    """Whether the request is known to have changed nothing."""


def request_errors() -> tuple[type[Exception], ...]:
    """Return what a request may raise. botocore has RuntimeError for credentials that were renewed too late."""
    from botocore.exceptions import BotoCoreError, ClientError

    return BotoCoreError, ClientError, OSError, RuntimeError


def abort_upload(client: Any, **upload: str) -> None:
    """Discard the parts of an upload that has failed. Errors are logged, so that they do not hide why it failed."""
    try:
        client.abort_multipart_upload(**upload)
    except request_errors() as error:
        if code_of(error) == "NoSuchUpload":  # the server has ended it already
            return
        logging.getLogger("laila").warning(
            "laila: the parts of a failed upload may still take up space in s3://%s/%s (%s); "
            "a lifecycle rule with AbortIncompleteMultipartUpload removes them",
            upload["Bucket"],
            upload["Key"],
            code_of(error) or type(error).__name__,  # the message may quote credentials
        )


def code_of(error: BaseException) -> str:
    """Return the code in the server's answer; empty if there was none."""
    return str(_answer(error).get("Error", {}).get("Code", ""))


def status_of(error: BaseException) -> int:
    return int(_answer(error).get("ResponseMetadata", {}).get("HTTPStatusCode", 0))


def _answer(error: BaseException) -> dict[str, Any]:
    response = getattr(error, "response", None)
    return response if isinstance(response, dict) else {}


def is_throttled(status: int, code: str) -> bool:
    return status == HTTPStatus.TOO_MANY_REQUESTS or code in THROTTLED


def is_not_offered(error: BaseException) -> bool:
    """Whether the server does not know a kind of request. Servers say that with different codes."""
    return code_of(error) in _NOT_OFFERED


def explain(error: BaseException) -> Failure:
    """Explain one of the `request_errors`. A RuntimeError that is not about credentials is raised again."""
    from botocore import exceptions

    if isinstance(error, RuntimeError) and "credentials" not in str(error):
        raise error
    if isinstance(error, exceptions.ClientError):
        return _of_answer(status_of(error), code_of(error))
    if isinstance(error, exceptions.NoCredentialsError):
        advice = "set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or name a profile in the address"
        return Failure("EACCES", advice, is_refused=True)
    not_renewed = (
        exceptions.CredentialRetrievalError,
        exceptions.MetadataRetrievalError,
        exceptions.TokenRetrievalError,
        exceptions.SSOError,
        RuntimeError,
    )
    if isinstance(error, not_renewed):  # the source of a role's credentials may be away for a moment
        return Failure("EBUSY", "the credentials could not be renewed; check their source", is_refused=True)
    if isinstance(error, exceptions.SSLError) and "CERTIFICATE_VERIFY_FAILED" in str(error):
        return Failure(
            "EACCES", "check the host name, or name its authority in AWS_CA_BUNDLE", is_refused=True
        )
    timed_out = "timed out" in str(error).lower() or "Timeout" in type(error).__name__
    is_unsent = isinstance(error, exceptions.ConnectTimeoutError | exceptions.EndpointConnectionError)
    reason = "ETIMEDOUT" if timed_out else system_reason(error)
    return Failure(reason, "check that it is running and reachable", is_unsent)


def _of_answer(status: int, code: str) -> Failure:
    if is_throttled(status, code):
        return Failure(
            "EBUSY", "the server limits the rate of requests; send fewer, or try again later", True
        )
    # The completion of an upload in parts may report its error in the body, with another status.
    if status == HTTPStatus.CONFLICT or code == "ConditionalRequestConflict":
        return Failure("EAGAIN", "other requests for this object overlapped it; try again", True)
    reason = REASONS.get(code) or code or "EIO"
    if not status or status >= HTTPStatus.INTERNAL_SERVER_ERROR:
        return Failure(reason, "the fault is the server's; try again later", False)
    if code in EXPIRED:
        return Failure(
            reason, "the credentials have expired; renew them, or use a role or a profile that does", True
        )
    if code == UNEXPLAINED:
        return Failure(reason, f"the credentials may have expired; else {ACCESS_ADVICE}", True)
    if code == "RequestTimeTooSkewed":
        return Failure(reason, "correct the clock of this machine", True)
    return Failure(reason, ACCESS_ADVICE, True)
