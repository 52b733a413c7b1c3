"""The errors that a caller can get, under AWS's names.

KmsError
├── errors of the KMS model: NotFoundException, DisabledException, KMSInvalidStateException, …
├── errors of every AWS service: ValidationException, AccessDeniedException, ThrottlingException, …
└── retryable at another node, HTTP 500: KeyUnavailableException, DependencyTimeoutException, KMSInternalException

`message` goes to the caller, and `detail` only to the node's log. `reason` names the cause where AWS's message doesn't:
the native API appends it to the message, and the AWS API leaves it out. None of them ever contains key material.
Source: the AWS KMS API Reference ("Errors" of each operation and "Common Errors").
"""

from typing import ClassVar, override

from keycluster.cluster.wire.denial import Denial


class KeyclusterError(Exception):
    """The base class of all errors that Keycluster's client raises deliberately: those from nodes, and its own."""


class KmsError(KeyclusterError):
    """An error response to an operation. `code` is AWS's name for it, and `status` its HTTP status in the AWS API.

    If `retryable` is true, the same request may be sent to another node immediately. A write must keep its request id
    then, which makes the retry idempotent.
    """

    code: ClassVar[str] = "KMSInternalException"
    status: ClassVar[int] = 400
    retryable: ClassVar[bool] = False
    may_be_made: ClassVar[bool] = False
    """Whether a write that failed with this error may have taken effect, or still may. If false, nothing changed."""

    def __init__(
        self, message: str = "", *, detail: str = "", until: tuple[int, str] | None = None, reason: str = ""
    ) -> None:
        """`until` keeps a reworded message's old wording: a version, and the message for regions below it.

        Errors are stored in the replicated state with their requests, so all members must word them identically
        (`cluster/versions.py`).
        """
        super().__init__(message)
        self.message = message
        self.detail = detail
        self.reason = reason
        self.denial: Denial | None = None
        self._until = until

    @property
    def explained(self) -> str:
        """The message followed by the reason, as the native API sends it."""
        if not self.reason or not self.message:
            return self.reason or self.message
        return f"{self.message.removesuffix('.')}. {self.reason}"

    def message_in(self, version: int) -> str:
        """Returns the message as it must be worded in a region of this version."""
        return self.message if self._until is None or version >= self._until[0] else self._until[1]

    @override
    def __repr__(self) -> str:
        return f"{self.code}({self.message!r})"


class AlreadyExistsException(KmsError):
    code = "AlreadyExistsException"


class ConflictException(KmsError):
    code = "ConflictException"


class DisabledException(KmsError):
    code = "DisabledException"


class DryRunOperationException(KmsError):
    """The request would have succeeded, but DryRun was set."""

    code = "DryRunOperationException"


NOT_READY = (
    "The region isn't ready for applications: it was restored or rolled back, and accepts no older credentials until "
    "`keycluster region confirm-restore`. For that, `keycluster access-key recover` creates an access key on a node."
)
MAY_BE_LOST = "The region was restored or recovered, and may have lost this key."
"""Ends the native API's NotFoundException for a multi-Region key's id or ARN. Clients match it to fail over."""
DRY_RUN_SUCCEEDED = "The request would have succeeded, but the DryRun option is set."


class IncorrectKeyException(KmsError):
    code = "IncorrectKeyException"


class InvalidAliasNameException(KmsError):
    code = "InvalidAliasNameException"


class InvalidArnException(KmsError):
    code = "InvalidArnException"


class InvalidCiphertextException(KmsError):
    """A ciphertext is malformed or fails authentication. Like AWS, we send no message, so as not to reveal which."""

    code = "InvalidCiphertextException"


class InvalidGrantIdException(KmsError):
    code = "InvalidGrantIdException"


class InvalidGrantTokenException(KmsError):
    code = "InvalidGrantTokenException"


class InvalidKeyUsageException(KmsError):
    code = "InvalidKeyUsageException"


class InvalidMarkerException(KmsError):
    code = "InvalidMarkerException"


class ExpiredImportTokenException(KmsError):
    code = "ExpiredImportTokenException"


class IncorrectKeyMaterialException(KmsError):
    code = "IncorrectKeyMaterialException"


class InvalidImportTokenException(KmsError):
    code = "InvalidImportTokenException"


class KMSInvalidMacException(KmsError):
    code = "KMSInvalidMacException"


class KMSInvalidSignatureException(KmsError):
    """Verify found the signature invalid. `InvalidSignatureException`, in contrast, is about a request's signature."""

    code = "KMSInvalidSignatureException"


class KMSInvalidStateException(KmsError):
    code = "KMSInvalidStateException"


class LimitExceededException(KmsError):
    code = "LimitExceededException"


class MalformedPolicyDocumentException(KmsError):
    code = "MalformedPolicyDocumentException"


class NotAuthorizedException(KmsError):
    """The name is reserved for AWS managed keys. AWS sends no message with this error."""

    code = "NotAuthorizedException"


class NotFoundException(KmsError):
    code = "NotFoundException"


class TagException(KmsError):
    code = "TagException"


class UnsupportedOperationException(KmsError):
    code = "UnsupportedOperationException"


class CustomKeyStoreNotFoundException(KmsError):
    code = "CustomKeyStoreNotFoundException"


class CustomKeyStoreInvalidStateException(KmsError):
    """The custom key store's connection state doesn't allow the operation."""

    code = "CustomKeyStoreInvalidStateException"


class CustomKeyStoreNameInUseException(KmsError):
    code = "CustomKeyStoreNameInUseException"


class CustomKeyStoreHasCMKsException(KmsError):
    code = "CustomKeyStoreHasCMKsException"


class CloudHsmClusterNotFoundException(KmsError):
    """The account has registered no HSM cluster with this id."""

    code = "CloudHsmClusterNotFoundException"


class CloudHsmClusterNotActiveException(KmsError):
    """The tenant's CA hasn't certified the region's key for the HSM cluster."""

    code = "CloudHsmClusterNotActiveException"


class CloudHsmClusterInUseException(KmsError):
    code = "CloudHsmClusterInUseException"


class CloudHsmClusterNotRelatedException(KmsError):
    code = "CloudHsmClusterNotRelatedException"


class CloudHsmClusterInvalidConfigurationException(KmsError):
    """The HSM cluster has fewer HSMs than the operation needs, or too few AZs."""

    code = "CloudHsmClusterInvalidConfigurationException"


class IncorrectTrustAnchorException(KmsError):
    code = "IncorrectTrustAnchorException"


class NoSuchEntityException(KmsError):
    """The account has no such user, role, policy or access key. This and the next few errors are IAM's and STS's."""

    code = "NoSuchEntityException"
    status = 404


class ResourceNotFoundException(KmsError):
    """The account has no such trust anchor, profile or CRL."""

    code = "ResourceNotFoundException"
    status = 404


class EntityAlreadyExistsException(KmsError):
    code = "EntityAlreadyExistsException"
    status = 409


class DeleteConflictException(KmsError):
    """The user or role can't be deleted, because it still has dependent resources such as policies or access keys."""

    code = "DeleteConflictException"
    status = 409


class InvalidInputException(KmsError):
    """IAM's general error for invalid input that no more specific error covers."""

    code = "InvalidInputException"


class UnmodifiableEntityException(KmsError):
    """The role is a service-linked role, which can't be modified."""

    code = "UnmodifiableEntityException"


class ExpiredTokenException(KmsError):
    """The temporary credentials or the identity token have expired."""

    code = "ExpiredTokenException"


class InvalidIdentityTokenException(KmsError):
    """The identity token is malformed, has an invalid signature, or isn't meant for this region."""

    code = "InvalidIdentityTokenException"


class PackedPolicyTooLargeException(KmsError):
    """A session's policies and tags are too large together."""

    code = "PackedPolicyTooLargeException"


class InvalidEventCategoryException(KmsError):
    """This and the next five errors are CloudTrail's."""

    code = "InvalidEventCategoryException"


class InvalidLookupAttributesException(KmsError):
    code = "InvalidLookupAttributesException"


class InvalidMaxResultsException(KmsError):
    code = "InvalidMaxResultsException"


class InvalidNextTokenException(KmsError):
    code = "InvalidNextTokenException"


class InvalidTimeRangeException(KmsError):
    code = "InvalidTimeRangeException"


class OperationNotPermittedException(KmsError):
    """The node's configuration or audit store doesn't allow it to read the audit trail."""

    code = "OperationNotPermittedException"


class ValidationException(KmsError):
    code = "ValidationException"


class InvalidParameterValueException(ValidationException):
    """STS's error for session tags that contradict each other, or have a reserved key."""

    code = "InvalidParameterValueException"


class InvalidParameterException(KmsError):
    """The tagging API's error for an invalid request."""

    code = "InvalidParameterException"


class SerializationException(KmsError):
    code = "SerializationException"


class UnknownOperationException(KmsError):
    code = "UnknownOperationException"


class AccessDeniedException(KmsError):
    code = "AccessDeniedException"


class InvalidSignatureException(KmsError):
    code = "InvalidSignatureException"


class UnrecognizedClientException(KmsError):
    code = "UnrecognizedClientException"


class MissingAuthenticationTokenException(KmsError):
    code = "MissingAuthenticationTokenException"


class IncompleteSignatureException(KmsError):
    code = "IncompleteSignatureException"


class IdempotentParameterMismatchException(KmsError):
    """A request id was used again with other parameters (security.md, 7)."""

    code = "IdempotentParameterMismatchException"


class ApprovalRequiredException(KmsError):
    """The region's quorum must approve this call. Repeat it once the approvals are submitted."""

    code = "ApprovalRequiredException"

    @property
    def approval_request_id(self) -> str:
        """The id of the request that the region has opened for the call. The message ends with it."""
        return self.message.rpartition(" ")[2]


class RequestAlreadyExecutedException(KmsError):
    """A write with this request id has been decided, and this caller may not have its response (security.md, 7)."""

    code = "RequestAlreadyExecutedException"
    may_be_made = True


class ThrottlingException(KmsError):
    """A limit of this node or account was reached, and nothing was changed. Try again later or at another node."""

    code = "ThrottlingException"
    retryable = True


class KeyUnavailableException(KmsError):
    """This node can't be sure that its state is current (no lease, sealed, starting). Try another node."""

    code = "KeyUnavailableException"
    status = 500
    retryable = True


class DependencyTimeoutException(KmsError):
    """Like KeyUnavailableException, for operations whose model doesn't list that error.

    It is also the response to a write whose deadline has passed. The write may be in the log by then, so its outcome is
    unknown.
    """

    code = "DependencyTimeoutException"
    status = 500
    retryable = True
    may_be_made = True


class KMSInternalException(KmsError):
    """An internal error. It also replaces KeyUnavailableException and DependencyTimeoutException in operations for
    which AWS lists neither."""

    code = "KMSInternalException"
    status = 500
    retryable = True
    may_be_made = True


def _subclasses(of: type[KmsError]) -> list[type[KmsError]]:
    found = [of]
    for child in of.__subclasses__():
        found += _subclasses(child)
    return found


ERRORS: dict[str, type[KmsError]] = {error.code: error for error in _subclasses(KmsError)}
"""All errors by code. `error_of` uses it for codes that came over the wire."""


def error_of(code: str, message: str) -> KmsError:
    """Builds the error for a code. An unknown code, from a newer node, gives a `KmsError` with that code."""
    known = ERRORS.get(code)
    if known is not None:
        return known(message)
    error = KmsError(message)
    error.code = code  # type: ignore[misc]  # Shadows the class attribute for this instance.
    return error


def without_trace(error: KmsError) -> KmsError:
    """Strips the traceback and chained exceptions from an error that will be sent as a response, and returns it.

    A traceback refers to stack frames, and through them to the request and to the list that contains this result. Such
    a cycle stays in memory until the garbage collector runs, and a client whose large requests are rejected could
    exhaust memory before then.
    """
    error.__traceback__ = error.__context__ = error.__cause__ = None
    return error
