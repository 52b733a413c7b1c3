"""Recognises the conditions that keep strangers out of a statement for `Principal: "*"`.

A stranger belongs to no account or organisation that the policy names. Each function takes a condition as
`KEY OPERATOR`, with its values. A form that isn't recognised here counts as public, so a mistake raises a false alarm
and never hides an exposure.
"""

import re
from collections.abc import Sequence
from typing import Final

_ORGANISATION: Final = re.compile(r"o-[a-z0-9]+(/.*)?|\$\{aws:ResourceOrgID\}")
_PARTICULAR: Final = {
    "aws:principalorgid": _ORGANISATION,
    "aws:principalorgpaths": _ORGANISATION,
    "aws:userid": re.compile(r"(AIDA|AROA)[A-Z0-9]+(:.*)?|[0-9]{12}"),
}
"""The values of each condition key that no stranger has or can choose."""
# The key is absent for an account in no organisation. So IfExists and ForAllValues open an Allow to such accounts, and
# ForAnyValue exempts them from a Deny.
_REQUIRING: Final = re.compile(r"(ForAnyValue:)?String(Equals|EqualsIgnoreCase|Like)")
_EXEMPTING: Final = re.compile(r"(ForAllValues:)?StringNot(Equals|EqualsIgnoreCase|Like)(IfExists)?")
_IN_ACCOUNT: Final = re.compile(r"arn:([a-z-]+|\*):(?:iam|sts)::([0-9]{12}):")


def fails_for_strangers(condition: str, values: Sequence[str]) -> bool:
    """Whether a condition requires a particular organisation, user or role."""
    return _names_particular(condition, values, _REQUIRING)


def holds_for_strangers(condition: str, values: Sequence[str]) -> bool:
    """Whether a condition holds for everybody except a particular organisation, user or role."""
    return _names_particular(condition, values, _EXEMPTING)


def _names_particular(condition: str, values: Sequence[str], operators: re.Pattern[str]) -> bool:
    key, _, operator = condition.rpartition(" ")
    particular = _PARTICULAR.get(key.lower())
    return particular is not None and bool(operators.fullmatch(operator)) and all(map(particular.fullmatch, values))


def names_only_other_accounts(condition: str, values: Sequence[str], account: str) -> bool:
    """Whether no ARN of `account` can match any of a condition's ARN patterns."""
    # With a string operator, a `*` for the partition could extend into a path, where the caller chooses the text.
    is_by_parts = "Arn" in condition.rpartition(" ")[2]
    return all(
        found and found[2] != account and (is_by_parts or found[1] != "*") for found in map(_IN_ACCOUNT.match, values)
    )
