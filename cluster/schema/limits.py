"""Limits on keys, aliases, tags and policies, and the checks that need no state.

The request server runs these checks first, and `apply` repeats those that rows and schedules rely on. The constraints
of the wire types (lengths, patterns) are checked by `cluster/wire/`.

Sources: the AWS KMS API Reference (each operation's parameters) and the developer guide ("Quotas"). Where AWS's model
allows more than its service does, the service's limit applies here.
"""

from collections.abc import Iterable

from keycluster.cluster.key_specs import KEY_SPECS, LACKING, KeySpec
from keycluster.cluster.types import SECOND
from keycluster.cluster.wire.errors import (
    InvalidAliasNameException,
    LimitExceededException,
    TagException,
    UnsupportedOperationException,
    ValidationException,
)

DAY = 24 * 3600 * SECOND

DELETION_WINDOW_DAYS_MIN = 7
DELETION_WINDOW_DAYS_MAX = 30
DELETION_WINDOW_DAYS_DEFAULT = 30
ROTATION_PERIOD_DAYS_MIN = 90
ROTATION_PERIOD_DAYS_MAX = 2560
ROTATION_PERIOD_DAYS_DEFAULT = 365
ON_DEMAND_ROTATIONS_MAX = 25  # Per key, over its whole life.
IMPORT_TOKEN_NS = DAY
IMPORT_TOKENS_MAX = 256  # Valid tokens per key.
MATERIAL_DAYS_MAX = 365  # The latest expiry that imported material can be given.
VALID_TO_TEXT = f"ValidTo must be in the future, by at most {MATERIAL_DAYS_MAX} days"
MATERIAL_DESCRIPTION_CHARACTERS_MAX = 256
ALIASES_PER_KEY_MAX = 50
TAGS_PER_KEY_MAX = 50
TOO_MANY_TAGS_TEXT = f"A key has at most {TAGS_PER_KEY_MAX} tags"
POLICY_BYTES_MAX = 32_768
DESCRIPTION_CHARACTERS_MAX = 8192
ALIAS_CHARACTERS_MAX = 256
TAG_KEY_CHARACTERS_MAX = 128
TAG_VALUE_CHARACTERS_MAX = 256

# Entries in one page of a list: the default and the maximum.
KEYS_PAGE_DEFAULT, KEYS_PAGE_MAX = 100, 1000
ALIASES_PAGE_DEFAULT, ALIASES_PAGE_MAX = 50, 100
TAGS_PAGE_DEFAULT, TAGS_PAGE_MAX = 50, 50
ROTATIONS_PAGE_DEFAULT, ROTATIONS_PAGE_MAX = 100, 1000

ALIAS_PREFIX = "alias/"
RESERVED_ALIAS_PREFIX = "alias/aws/"
RESERVED_TAG_PREFIX = "aws:"


def constraint_broken(value: object, member: str, constraint: str) -> ValidationException:
    """Returns the error for a request field that violates a constraint, with AWS's message."""
    return ValidationException(
        f"1 validation error detected: Value '{value}' at '{member}' failed to satisfy constraint: {constraint}"
    )


def check_range(value: int, member: str, *, least: int, most: int) -> None:
    if value < least:
        raise constraint_broken(value, member, f"Member must have value greater than or equal to {least}")
    if value > most:
        raise constraint_broken(value, member, f"Member must have value less than or equal to {most}")


def check_length(text: str, member: str, *, most: int) -> None:
    if len(text) > most:
        raise constraint_broken(text, member, f"Member must have length less than or equal to {most}")


def check_offered(member: str, name: str) -> None:
    """Raises UnsupportedOperationException for a key spec or algorithm that only AWS has."""
    if name in LACKING:
        raise UnsupportedOperationException(f"{member} {name} is not supported")


def check_kind(spec: str, usage: str, *, is_imported: bool) -> KeySpec:
    """Returns the key spec. Raises KmsError unless this combination of spec, usage and origin is supported."""
    check_offered("KeySpec", spec)
    if spec not in KEY_SPECS or usage not in KEY_SPECS[spec].algorithms:
        raise ValidationException(f"KeyUsage {usage} is not compatible with KeySpec {spec}")
    if is_imported and not KEY_SPECS[spec].is_importable:
        raise UnsupportedOperationException(f"KeySpec {spec} is not supported for Origin EXTERNAL")
    return KEY_SPECS[spec]


def check_deletion_window(days: int) -> None:
    check_range(days, "pendingWindowInDays", least=DELETION_WINDOW_DAYS_MIN, most=DELETION_WINDOW_DAYS_MAX)


def check_rotation_period(days: int) -> None:
    check_range(days, "rotationPeriodInDays", least=ROTATION_PERIOD_DAYS_MIN, most=ROTATION_PERIOD_DAYS_MAX)


def check_description(description: str) -> None:
    check_length(description, "description", most=DESCRIPTION_CHARACTERS_MAX)


def check_alias_name(alias: str) -> None:
    """Checks the form of an alias name. Raises ValidationException."""
    check_length(alias, "aliasName", most=ALIAS_CHARACTERS_MAX)
    if not alias.startswith(ALIAS_PREFIX):
        raise ValidationException(
            f'Alias must start with the prefix "{ALIAS_PREFIX}". Please see '
            "https://docs.aws.amazon.com/kms/latest/developerguide/kms-alias.html"
        )
    if alias == ALIAS_PREFIX:
        raise ValidationException("Invalid identifier")
    # AWS's pattern allows the colon, but its service doesn't: in an ARN a colon would end the name.
    if not all(letter.isascii() and (letter.isalnum() or letter in "/_-") for letter in alias):
        raise ValidationException(
            f"{alias} contains invalid characters for an alias", reason="Allowed are ASCII letters, digits, /, _ and -."
        )


def check_new_alias_name(alias: str) -> None:
    """Checks the name of an alias that is to be created.

    Raises ValidationException for its form, and InvalidAliasNameException if it is reserved for AWS managed keys.
    """
    check_alias_name(alias)
    if alias.startswith(RESERVED_ALIAS_PREFIX):
        raise InvalidAliasNameException(f"The alias name {alias} is reserved: {RESERVED_ALIAS_PREFIX} is AWS's own")


def check_tags(tags: Iterable[tuple[str, str]]) -> None:
    """Checks the tags of one request. `merge_tags` checks how many the key then has."""
    seen = set()
    for tag_key, tag_value in tags:
        check_tag_key(tag_key)
        check_length(tag_value, "tags.member.tagValue", most=TAG_VALUE_CHARACTERS_MAX)
        if tag_key in seen:
            raise TagException("Duplicate tag keys", reason=f"{tag_key!r} is given twice.")
        seen.add(tag_key)
        if len(seen) > TAGS_PER_KEY_MAX:
            raise LimitExceededException(TOO_MANY_TAGS_TEXT)


def check_tag_key(tag_key: str) -> None:
    if not tag_key:
        raise constraint_broken("", "tags.member.tagKey", "Member must have length greater than or equal to 1")
    check_length(tag_key, "tags.member.tagKey", most=TAG_KEY_CHARACTERS_MAX)
    if tag_key.lower().startswith(RESERVED_TAG_PREFIX):
        raise TagException("Tags beginning with aws: are reserved")


def check_tag_keys(tag_keys: tuple[str, ...]) -> None:
    """Checks the keys of tags to be removed. More than `TAGS_PER_KEY_MAX` are rejected, since no key has that many."""
    if len(tag_keys) > TAGS_PER_KEY_MAX:
        text = f"Member must have length less than or equal to {TAGS_PER_KEY_MAX}"
        raise constraint_broken("[…]", "tagKeys", text)
    for tag_key in tag_keys:
        check_tag_key(tag_key)


def merge_tags(tags: tuple[tuple[str, str], ...], added: tuple[tuple[str, str], ...]) -> tuple[tuple[str, str], ...]:
    """Adds or replaces tags. Returns them sorted by tag key. Raises LimitExceededException if they are too many."""
    merged = tuple(sorted({**dict(tags), **dict(added)}.items()))
    if len(merged) > TAGS_PER_KEY_MAX:
        raise LimitExceededException(TOO_MANY_TAGS_TEXT)
    return merged


def check_alias_count(count: int, most: int = ALIASES_PER_KEY_MAX) -> None:
    """Checks that a key with `count` aliases may get another one. Raises LimitExceededException."""
    if count >= most:
        raise LimitExceededException(f"A key has at most {most} aliases")


def check_policy_size(policy: str) -> None:
    if len(policy.encode()) > POLICY_BYTES_MAX:
        raise LimitExceededException(f"A key policy has at most {POLICY_BYTES_MAX} bytes")
