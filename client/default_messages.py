"""Messages that commands show for the errors that AWS, and therefore a node, returns without one."""

from typing import Final

_MESSAGES: Final = {
    "InvalidCiphertextException": "the ciphertext can't be decrypted. It needs the --context that it was encrypted "
    "with, and it must be complete, unmodified and from this region",
    "NotAuthorizedException": "names that begin with alias/aws/ are reserved",
    "MalformedPolicyDocumentException": "the policy is not valid JSON",
    "KeyUnavailableException": "the node can't use the key now; its log says why",
    "KMSInternalException": "the node had an internal error; its log has the details",
}


def default_message(code: str) -> str:
    return _MESSAGES.get(code, "refused")
