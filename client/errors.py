"""What a call of the client can raise.

KeyclusterError              either of the two
├── KmsError                 a node's refusal, by AWS's names (cluster/wire/errors.py): NotFoundException, …
└── KeyClientError           what the client itself finds
    ├── DeadlineExceeded     no answer in the caller's time (also a TimeoutError); a change may have been made
    ├── NodesUnreachable     no node of the region could be reached in the caller's time (also a ConnectionError)
    ├── RequestTooLarge      a request that no node takes (also a ValueError): nothing was sent
    ├── NodeNotTrusted       no node could prove that it is the one we meant: no request was sent
    ├── ClientClosed         the client was used outside its `async with`
    └── EnvelopeError        a message that isn't one, isn't whole, or doesn't verify

A deadline never hides a refusal: if it ends a series of retries, the last refusal is raised. The exception is a change
that may have been made: then `DeadlineExceeded` is raised, with the last refusal as its cause.
"""

from keycluster.cluster.wire.errors import (
    AccessDeniedException,
    AlreadyExistsException,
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
    InvalidGrantIdException,
    InvalidGrantTokenException,
    InvalidIdentityTokenException,
    InvalidImportTokenException,
    InvalidInputException,
    InvalidKeyUsageException,
    InvalidMarkerException,
    InvalidSignatureException,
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
    """An error that the client itself found. A node's refusals are `KmsError`."""


class DeadlineExceeded(KeyClientError, TimeoutError):
    """No answer came within the caller's time. A change may have been made, or may be made yet.

    A change called again gets a new request id, so it counts as a second change: look before you repeat.
    """


class NodesUnreachable(KeyClientError, ConnectionError):
    """No node of the region could be reached within the caller's time; the request was sent to none."""


class RequestTooLarge(KeyClientError, ValueError):
    """The request doesn't fit into a frame; no operation's request within AWS's limits is that long."""


class NodeNotTrusted(KeyClientError):
    """The process at a node's address doesn't know our secret, or is another node. No request was sent to it."""


class ClientClosed(KeyClientError):
    """The client is used before `async with` was entered, or after it was left."""


class WrongEventLoop(KeyClientError, RuntimeError):
    """A `KeyClient` was used from another event loop than the one that opened it. Nothing was sent."""


class EnvelopeError(KeyClientError):
    """The message isn't of this format, isn't whole, or doesn't verify. Discard any plaintext written so far."""


__all__ = [
    "AccessDeniedException",
    "AlreadyExistsException",
    "ClientClosed",
    "CloudHsmClusterInUseException",
    "CloudHsmClusterInvalidConfigurationException",
    "CloudHsmClusterNotActiveException",
    "CloudHsmClusterNotFoundException",
    "CloudHsmClusterNotRelatedException",
    "ConflictException",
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
    "InvalidGrantIdException",
    "InvalidGrantTokenException",
    "InvalidIdentityTokenException",
    "InvalidImportTokenException",
    "InvalidInputException",
    "InvalidKeyUsageException",
    "InvalidMarkerException",
    "InvalidSignatureException",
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
    "RequestTooLarge",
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
