"""ARNs of the resources that audit records list: keys and roles."""

import re
from typing import Final

from keycluster.cluster.schema.iam.identities import NAME_CHARACTERS_MAX, PATH_CHARACTERS_MAX
from keycluster.cluster.wire.arn import Arn
from keycluster.cluster.wire.key_ids import KEY_ID_PATTERN

_KEY: Final = rf"kms:[^:]{{1,64}}:[0-9]{{12}}:key/{KEY_ID_PATTERN.pattern}"
_PATH: Final = rf"/(?:[!-~]{{1,{PATH_CHARACTERS_MAX}}}/)?"
_ROLE: Final = rf"iam::[0-9]{{12}}:role{_PATH}[\w+=,.@-]{{1,{NAME_CHARACTERS_MAX}}}"
_RESOURCE: Final = re.compile(rf"arn:[a-z-]{{1,32}}:(?:{_KEY}|{_ROLE})", re.ASCII)


def is_resource(text: str) -> bool:
    """Whether the string is a well-formed ARN of a key or role."""
    return _RESOURCE.fullmatch(text) is not None


def is_role(text: str) -> bool:
    """Whether the string is a well-formed ARN of a role."""
    return ":iam:" in text and is_resource(text) and Arn.of(text).service == "iam"
