"""Validates and merges the tags of IAM resources.

As in AWS, the tag keys of users and roles ignore case, and those of other resources don't.

Source: IAM User Guide, "Tags for AWS Identity and Access Management resources".
"""

from collections.abc import Iterable
from typing import Final

from keycluster.cluster.policies import fold
from keycluster.cluster.schema.iam.identities import Tags
from keycluster.cluster.schema.limits import (
    RESERVED_TAG_PREFIX,
    TAG_KEY_CHARACTERS_MAX,
    TAG_VALUE_CHARACTERS_MAX,
    check_length,
)
from keycluster.cluster.wire import iam
from keycluster.cluster.wire.errors import InvalidInputException, LimitExceededException

TAGS_MAX: Final = 50


def with_tags(tags: Tags, added: Tags, *, ignore_case: bool) -> Tags:
    """Adds or replaces tags. Raises InvalidInputException, LimitExceededException or ValidationException."""
    same = fold if ignore_case else str
    new = {same(key): (key, value) for key, value in added}
    if len(new) < len(added):
        note = " Please note that Tag keys are case insensitive." if ignore_case else ""
        raise InvalidInputException(f"Duplicate tag keys found.{note}")
    for key, value in added:
        check_length(key, "tags.member.key", most=TAG_KEY_CHARACTERS_MAX)
        check_length(value, "tags.member.value", most=TAG_VALUE_CHARACTERS_MAX)
        if not key or fold(key).startswith(RESERVED_TAG_PREFIX):
            raise InvalidInputException(f"A tag key can't be empty or begin with {RESERVED_TAG_PREFIX}")
    merged = {same(key): (key, value) for key, value in tags} | new
    if len(merged) > TAGS_MAX:
        raise LimitExceededException(f"The number of tags has reached the maximum limit of {TAGS_MAX}.")
    return tuple(sorted(merged.values()))


def without_tags(tags: Tags, keys: Iterable[str], *, ignore_case: bool) -> Tags:
    same = fold if ignore_case else str
    removed = set(map(same, keys))
    return tuple(tag for tag in tags if same(tag[0]) not in removed)


def stored_tags(tags: Iterable[iam.Tag] | None) -> Tags:
    """Converts a request's tags to the form that commands use."""
    return tuple((tag.key, tag.value) for tag in tags or ())


def wire_tags(tags: Iterable[tuple[str, str]]) -> tuple[iam.Tag, ...]:
    return tuple(iam.Tag(key=key, value=value) for key, value in tags)
