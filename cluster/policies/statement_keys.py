"""Looks up the condition keys of one statement, including those that the catalogue doesn't have.

From `features.EXTENDED_POLICIES` on, two kinds of key outside the catalogue are accepted:

- Another service's key, in an identity policy's statement that names actions of that service. It is absent from every
  request to KMS, IAM and STS, as it is at AWS.
- Any other key, where its absence can only allow less. Its value is unknown, so the statement must not rely on it.
"""

import re
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from keycluster.cluster import features
from keycluster.cluster.policies.condition_keys import (
    ConditionKey,
    Source,
    UnknownKey,
    find_key,
    find_session_claim,
    fold,
)

OWN_SERVICES: Final = frozenset({"iam", "keycluster", "kms", "sts"})
"""The prefixes of the actions and ARNs that exist in a region."""

_KEY: Final = re.compile(r"[a-z0-9][^:\s]*:.+")
_OF_SESSIONS: Final = frozenset(
    {
        "codebuild:buildarn",
        "codebuild:projectarn",
        "ec2:roledelivery",
        "ec2:sourceinstancearn",
        "glue:credentialissuingservice",
        "glue:roleassumedby",
        "identitystore:userid",
        "lambda:sourcefunctionarn",
        "ssm:sourceinstancearn",
    }
)
"""Other services' keys that describe the caller's session. At AWS, requests to KMS have them too."""


class SessionClaim(NamedTuple):
    """An `ISSUER:sub` or `ISSUER:aud` key in a statement."""

    key: str
    issuer: str
    is_relied_on: bool
    """Whether the policy may allow more if requests lack the key."""


@dataclass(slots=True)
class StatementKeys:
    """Finds the condition keys of a statement, and collects the unknown ones that it accepted."""

    version: int
    is_allow: bool
    issuers: frozenset[str] = frozenset()
    """The case-folded issuers that a trust policy names."""
    other_services: frozenset[str] = frozenset()
    """The other services whose actions the statement names. Empty except in an identity policy."""
    has_session_claims: bool = False
    unknown: list[str] = field(default_factory=list)
    session_claims: dict[str, SessionClaim] = field(default_factory=dict)
    """The claims that it accepted, by their keys as written."""

    def find(self, written: str, *, fails_if_absent: bool) -> tuple[ConditionKey, str]:
        """Returns the key and its case-folded suffix. Raises UnknownKey.

        `fails_if_absent` says that the statement can't match more requests without the key than with it.
        """
        try:
            return find_key(written, self.issuers, self.version)
        except UnknownKey:
            name = fold(written)
            if self.version < features.EXTENDED_POLICIES.since or _KEY.fullmatch(name) is None:
                raise
            if name.partition(":")[0] in self.other_services and name not in _OF_SESSIONS:
                return ConditionKey(written, source=Source.FIXED), ""
            has_claims = self.has_session_claims and self.version >= features.SESSION_CONDITIONS.since
            if has_claims and (claim := find_session_claim(written)):
                is_relied_on = not (self.is_allow and fails_if_absent)
                if is_relied_on or written not in self.session_claims:
                    self.session_claims[written] = SessionClaim(written, claim[1], is_relied_on)
                return claim
            if not (self.is_allow and fails_if_absent):
                raise
            self.unknown.append(written)
            return ConditionKey(written, source=Source.NOBODY), ""
