"""The `login` section of an endpoints file."""

import re
from typing import Final

import msgspec

DEFAULT_SCOPES: Final = ("openid", "email", "profile", "offline_access")
ROLE_ARN: Final = r"arn:[\w-]+:iam::[0-9]{12}:role/[!-~]+"


class LoginSettings(msgspec.Struct, frozen=True, omit_defaults=True):
    """Has no secret. Creating it raises ValueError if a field is malformed."""

    issuer: str
    client_id: str
    scopes: tuple[str, ...] = DEFAULT_SCOPES
    """The OAuth scopes to request."""
    ca_certificates: str = ""
    """The provider's CAs in PEM, in place of the system's."""
    roles: tuple[str, ...] = ()
    """The ARNs that `keycluster login` offers. They give no permission, and other roles work too."""

    def __post_init__(self) -> None:
        if not re.fullmatch(r"https://[!-~]+", self.issuer) or re.search(r"[?#]", self.issuer):
            raise ValueError("the issuer must be a URL that begins with https://, and has no query")
        if not re.fullmatch(r"[ -~]+", self.client_id):
            raise ValueError("the client id must be printable ASCII, and not empty")
        if "openid" not in self.scopes or not all(re.fullmatch(r"[!-~]+", scope) for scope in self.scopes):
            raise ValueError("the OAuth scopes must be single words, and include openid")
        if not all(re.fullmatch(ROLE_ARN, role, re.ASCII) for role in self.roles):
            raise ValueError("each role must be an ARN, such as arn:aws:iam::123456789012:role/api")
