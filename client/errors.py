"""The exceptions that the client raises.

KeyclusterError
├── KmsError                 an error response, with AWS's name (cluster/wire/errors.py): NotFoundException, …
└── KeyClientError           an error detected by the client
    ├── DeadlineExceeded     no response within the timeout (also a TimeoutError); a sent write may have taken effect
    ├── NodesUnreachable     no node was reachable within the timeout (also a ConnectionError)
    ├── RequestTooLarge      the request exceeds the frame size (also a ValueError); nothing was sent
    ├── NodeNotTrusted       no node passed authentication; nothing was sent
    ├── CredentialsUnavailable  the credential provider has failed; nothing was sent
    ├── ClientClosed         the client isn't open
    ├── WrongEventLoop       the client is open on another event loop (also a RuntimeError)
    └── EnvelopeError        an encrypted message is malformed, truncated or fails verification

If retries run into the deadline, the last error response is raised. The exception is a write that may have taken
effect: it raises `DeadlineExceeded`, with the last error response as its cause and in its message.
"""

from keycluster.cluster.wire.errors import (
    AccessDeniedException,
    AlreadyExistsException,
    ApprovalRequiredException,
    CloudHsmClusterInUseException,
    CloudHsmClusterInvalidConfigurationException,
    CloudHsmClusterNotActiveException,
    CloudHsmClusterNotFoundException,
    CloudHsmClusterNotRelatedException,
    ConflictException,
    CustomKeyStoreHasCMKsException,
    CustomKeyStoreInvalidStateException,
    CustomKeyStoreNameInUseException,
    CustomKeyStoreNotFoundException,
    DeleteConflictException,
    DependencyTimeoutException,
    DisabledException,
    DryRunOperationException,
    EntityAlreadyExistsException,
    ExpiredImportTokenException,
    ExpiredTokenException,
    IdempotentParameterMismatchException,
    IncompleteSignatureException,
    IncorrectKeyException,
    IncorrectKeyMaterialException,
    IncorrectTrustAnchorException,
    InvalidAliasNameException,
    InvalidArnException,
    InvalidCiphertextException,
    InvalidEventCategoryException,
    InvalidGrantIdException,
    InvalidGrantTokenException,
    InvalidIdentityTokenException,
    InvalidImportTokenException,
    InvalidInputException,
    InvalidKeyUsageException,
    InvalidLookupAttributesException,
    InvalidMarkerException,
    InvalidMaxResultsException,
    InvalidNextTokenException,
    InvalidParameterException,
    InvalidParameterValueException,
    InvalidSignatureException,
    InvalidTimeRangeException,
    KeyclusterError,
    KeyUnavailableException,
    KmsError,
    KMSInternalException,
    KMSInvalidMacException,
    KMSInvalidSignatureException,
    KMSInvalidStateException,
    LimitExceededException,
    MalformedPolicyDocumentException,
    MissingAuthenticationTokenException,
    NoSuchEntityException,
    NotAuthorizedException,
    NotFoundException,
    OperationNotPermittedException,
    PackedPolicyTooLargeException,
    RequestAlreadyExecutedException,
    ResourceNotFoundException,
    SerializationException,
    TagException,
    ThrottlingException,
    UnknownOperationException,
    UnmodifiableEntityException,
    UnrecognizedClientException,
    UnsupportedOperationException,
    ValidationException,
)


class KeyClientError(KeyclusterError):
    """An error detected by the client. An error response from a node is a `KmsError` instead."""


class DeadlineExceeded(KeyClientError, TimeoutError):
    """No response arrived within the timeout. A write may have taken effect, or still may.

    Calling the method again uses a new request id and counts as a second write, so check the state first. If
    the message says that the call could not be sent, it had no effect.
    """


class NodesUnreachable(KeyClientError, ConnectionError):
    """No node could be reached within the timeout. The request was not sent."""


class RequestTooLarge(KeyClientError, ValueError):
    """The request doesn't fit into a frame and was not sent. Requests within AWS's limits always fit."""


class NodeNotTrusted(KeyClientError):
    """The server at a node's address failed authentication, or is a different node. No request was sent to it."""


class CredentialsUnavailable(KeyClientError):
    """The credential provider can't read its source, or may not assume its role. The request was not sent."""


class ClientClosed(KeyClientError):
    """The client was used before it was opened or after it was closed."""


class WrongEventLoop(KeyClientError, RuntimeError):
    """A `KeyClient` was used from another event loop than the one that opened it. Nothing was sent."""


class EnvelopeError(KeyClientError):
    """The encrypted message is malformed, truncated or fails verification. Discard any plaintext written so far."""


__all__ = [
    "AccessDeniedException",
    "AlreadyExistsException",
    "ApprovalRequiredException",
    "ClientClosed",
    "CloudHsmClusterInUseException",
    "CloudHsmClusterInvalidConfigurationException",
    "CloudHsmClusterNotActiveException",
    "CloudHsmClusterNotFoundException",
    "CloudHsmClusterNotRelatedException",
    "ConflictException",
    "CredentialsUnavailable",
    "CustomKeyStoreHasCMKsException",
    "CustomKeyStoreInvalidStateException",
    "CustomKeyStoreNameInUseException",
    "CustomKeyStoreNotFoundException",
    "DeadlineExceeded",
    "DeleteConflictException",
    "DependencyTimeoutException",
    "DisabledException",
    "DryRunOperationException",
    "EntityAlreadyExistsException",
    "EnvelopeError",
    "ExpiredImportTokenException",
    "ExpiredTokenException",
    "IdempotentParameterMismatchException",
    "IncompleteSignatureException",
    "IncorrectKeyException",
    "IncorrectKeyMaterialException",
    "IncorrectTrustAnchorException",
    "InvalidAliasNameException",
    "InvalidArnException",
    "InvalidCiphertextException",
    "InvalidEventCategoryException",
    "InvalidGrantIdException",
    "InvalidGrantTokenException",
    "InvalidIdentityTokenException",
    "InvalidImportTokenException",
    "InvalidInputException",
    "InvalidKeyUsageException",
    "InvalidLookupAttributesException",
    "InvalidMarkerException",
    "InvalidMaxResultsException",
    "InvalidNextTokenException",
    "InvalidParameterException",
    "InvalidParameterValueException",
    "InvalidSignatureException",
    "InvalidTimeRangeException",
    "KMSInternalException",
    "KMSInvalidMacException",
    "KMSInvalidSignatureException",
    "KMSInvalidStateException",
    "KeyClientError",
    "KeyUnavailableException",
    "KeyclusterError",
    "KmsError",
    "LimitExceededException",
    "MalformedPolicyDocumentException",
    "MissingAuthenticationTokenException",
    "NoSuchEntityException",
    "NodeNotTrusted",
    "NodesUnreachable",
    "NotAuthorizedException",
    "NotFoundException",
    "OperationNotPermittedException",
    "PackedPolicyTooLargeException",
    "RequestAlreadyExecutedException",
    "RequestTooLarge",
    "ResourceNotFoundException",
    "SerializationException",
    "TagException",
    "ThrottlingException",
    "UnknownOperationException",
    "UnmodifiableEntityException",
    "UnrecognizedClientException",
    "UnsupportedOperationException",
    "ValidationException",
    "WrongEventLoop",
]
