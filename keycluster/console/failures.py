"""Turns the errors of calls and forms into messages for the user."""

from collections.abc import Awaitable
from dataclasses import dataclass
from typing import Any, Final

import trio

from keycluster.client import errors
from keycluster.console.constraint_words import in_words
from keycluster.console.forms import BadInput

SESSION_ENDED: Final = (errors.UnrecognizedClientException, errors.ExpiredTokenException, errors.ClientClosed)
"""The errors after which a session's credentials are useless."""

DEFAULT_MESSAGES: Final = {
    "InvalidCiphertextException": "The ciphertext can't be decrypted. It needs the encryption context that it was "
    "encrypted with, and it must be complete and unmodified.",
    "NotAuthorizedException": "Names that begin with alias/aws/ are reserved.",
    "MalformedPolicyDocumentException": "The policy is not valid JSON.",
    "KeyUnavailableException": "The node can't use the key now. Its log says why.",
    "KMSInternalException": "The node had an internal error. Its log has the details.",
}
"""Messages for the errors that AWS, and therefore a node, returns without one."""


@dataclass(frozen=True, slots=True)
class Failure:
    """An error as `ui.failure` shows it."""

    status: int
    title: str
    message: str
    code: str = ""

    @property
    def is_denied(self) -> bool:
        return self.status == 403


def failure_of(error: Exception) -> Failure:  # noqa: PLR0911  # One for each kind of error.
    """Describes a `KeyclusterError` or a `BadInput`."""
    if isinstance(error, BadInput | errors.RequestTooLarge):
        return Failure(400, "Check your input", str(error))
    if not isinstance(error, errors.KmsError):
        return Failure(503, "The region doesn't respond", str(error))
    message = in_words(error.message) or DEFAULT_MESSAGES.get(error.code, "The region gave no reason.")
    if isinstance(error, errors.AccessDeniedException):
        return Failure(403, "Access denied", message, error.code)
    if isinstance(error, errors.ApprovalRequiredException):
        text = (
            f"The region has opened approval request {error.approval_request_id} for it. Repeat the change in this "
            "session once their signatures are submitted. Or run the equivalent command, which collects them."
        )
        return Failure(409, "Officers must approve this", text, error.code)
    if "NotFound" in error.code or isinstance(error, errors.NoSuchEntityException):
        return Failure(404, "Not found", message, error.code)
    if error.retryable or error.status >= 500:
        return Failure(503, "The region can't do this now", message, error.code)
    return Failure(400, "The region rejected the request", message, error.code)


@dataclass(frozen=True, slots=True)
class Outcome[T]:
    """The result of a call that a page can do without: a value or a failure."""

    value: T | None = None
    failure: Failure | None = None


async def attempt[T](call: Awaitable[T]) -> Outcome[T]:
    """Awaits a call, and catches its expected errors. Those that end the session still propagate."""
    try:
        return Outcome(await call)
    except SESSION_ENDED:
        raise
    except (errors.KeyclusterError, BadInput) as error:
        return Outcome(failure=failure_of(error))


async def attempt_all(*calls: Awaitable[Any]) -> list[Outcome[Any]]:
    """Runs `attempt` for all calls concurrently, and returns their outcomes in order."""
    outcomes: list[Outcome[Any]] = [Outcome() for _ in calls]

    async def run(index: int) -> None:
        outcomes[index] = await attempt(calls[index])

    try:
        async with trio.open_nursery() as nursery:
            for index in range(len(calls)):
                nursery.start_soon(run, index)
    except* SESSION_ENDED as group:
        raise group.exceptions[0] from None
    return outcomes
