"""Validates the session policies and session tags of a request to assume a role.

Sources: AWS STS API Reference, "AssumeRole"; IAM User Guide, "Pass session tags in AWS STS".
"""

from math import ceil

from keycluster.cluster import features
from keycluster.cluster.authorisation.issuer_claims import check_issuers
from keycluster.cluster.authorisation.stored_policies import read_new_policy
from keycluster.cluster.policies import PolicyKind, fold
from keycluster.cluster.schema.iam.managed_policies import load_default_version
from keycluster.cluster.schema.iam.sessions import (
    NO_TERMS,
    POLICY_ARNS_MAX,
    TAGS_MAX,
    TERMS_BYTES_MAX,
    SessionTermsRecord,
)
from keycluster.cluster.schema.limits import RESERVED_TAG_PREFIX, TAG_KEY_CHARACTERS_MAX, TAG_VALUE_CHARACTERS_MAX
from keycluster.cluster.schema.records import StateReader
from keycluster.cluster.types import AccountId
from keycluster.cluster.wire.errors import (
    InvalidParameterValueException,
    MalformedPolicyDocumentException,
    PackedPolicyTooLargeException,
    ValidationException,
)


def session_terms(
    asked: SessionTermsRecord, of_caller: SessionTermsRecord | None = None, *, version: int
) -> SessionTermsRecord | None:
    """Returns the terms of a new session: the requested ones, and the transitive tags of the caller's own session.

    Returns None if there are none. Raises ValidationException or PackedPolicyTooLargeException.
    """
    passed_on = () if of_caller is None else of_caller.transitive_tag_keys
    if asked == NO_TERMS and not passed_on:
        return None
    if len(asked.policy_arns) > POLICY_ARNS_MAX:
        raise ValidationException(f"A session can have at most {POLICY_ARNS_MAX} managed session policies")
    inherited = (of_caller or NO_TERMS).transitive_tags
    if len(asked.tags) + len(inherited) > TAGS_MAX:
        raise ValidationException(f"A session can have at most {TAGS_MAX} tags, including inherited ones")
    terms = SessionTermsRecord(
        asked.policy,
        tuple(dict.fromkeys(asked.policy_arns)),
        inherited + asked.tags,
        passed_on + _transitive_keys(asked, passed_on, version),
    )
    if (percent := packed_size(terms)) > 100:
        raise PackedPolicyTooLargeException(
            f"The session policies and session tags use {percent}% of the {TERMS_BYTES_MAX:,} bytes allowed for them"
        )
    return terms


def _transitive_keys(asked: SessionTermsRecord, inherited: tuple[str, ...], version: int) -> tuple[str, ...]:
    """Validates the requested tags, and returns the keys of the transitive ones as the tags spell them."""
    for key, value in asked.tags:  # An identity token's tags haven't passed a request's validation.
        if not 1 <= len(key) <= TAG_KEY_CHARACTERS_MAX or len(value) > TAG_VALUE_CHARACTERS_MAX:
            raise ValidationException(
                f"A session tag's key must have 1 to {TAG_KEY_CHARACTERS_MAX} characters, and its value at most "
                f"{TAG_VALUE_CHARACTERS_MAX}"
            )
    mistake = InvalidParameterValueException if version >= features.SESSION_TAG_ERRORS.since else ValidationException
    keys = {fold(key): key for key, _ in asked.tags}
    if len(keys) < len(asked.tags):
        raise mistake("Duplicate tag keys found. Please note that Tag keys are case insensitive.")
    if any(key.startswith(RESERVED_TAG_PREFIX) for key in keys):
        raise mistake("Tag keys that begin with aws: are reserved")
    for key in inherited:
        if fold(key) in keys:
            raise mistake(f"The tag {key} can't be set: it is a transitive tag of the calling session")
    for key in asked.transitive_tag_keys:
        if fold(key) not in keys:
            raise mistake(f"The transitive tag key {key} must be included in the requested tags")
    return tuple(dict.fromkeys(keys[fold(key)] for key in asked.transitive_tag_keys))


def packed_size(terms: SessionTermsRecord) -> int:
    """Returns the size of a session's policies and tags, as a percentage of the limit."""
    texts = terms.policy, *terms.policy_arns, *(text for tag in terms.tags for text in tag)
    return ceil(100 * sum(len(text.encode()) for text in texts) / TERMS_BYTES_MAX)


def check_session_policies(state: StateReader, version: int, account: AccountId, terms: SessionTermsRecord) -> None:
    """Raises MalformedPolicyDocumentException unless the inline policy is valid and the managed ones exist.

    Only a caller that may assume the role gets this far, since the result reveals the account's policy names.
    """
    if terms.policy:
        check_issuers(state, read_new_policy(terms.policy, PolicyKind.IDENTITY, version), version)
    for arn in terms.policy_arns:
        if load_default_version(state, account, arn) is None:
            raise MalformedPolicyDocumentException(f"The policy {arn} doesn't exist in the role's account")
