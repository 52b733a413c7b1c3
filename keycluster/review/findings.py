"""The results of an access review, and their rows in a CSV file. The console and the CLI show these."""

from collections.abc import Iterator, Sequence
from typing import Final

from keycluster.cluster.wire.shape import Shape, UnixSeconds

KINDS: Final = {
    "public-key": "Public keys",
    "shared-key": "Shared keys",
    "open-trust": "Open trust policies",
    "outside-trust": "Roles that trust outsiders",
    "unused-key": "Unused keys",
    "unrotated-key": "Unrotated keys",
    "unused-credential": "Unused access keys",
    "old-credential": "Old access keys",
    "unreviewed-key": "Keys that weren't reviewed",
}
"""The kinds of finding, most urgent first, each with its title."""
NOT_COVERED: Final = (
    "the root's access keys, which only operators can list; whoever another account lets assume its roles; and, unlike "
    "in `keycluster key access`, sessions that began under an earlier trust policy, and access that a principal could "
    "give itself"
)
CSV_COLUMNS: Final = ("kind", "subject", "key", "aliases", "detail")


class Thresholds(Shape, frozen=True, kw_only=True):
    unused_days: int = 90
    credential_days: int = 90
    material_days: int = 365


class Finding(Shape, frozen=True, kw_only=True):
    kind: str
    subject: str
    """The ARN of a key, user or role."""
    detail: str


class KeyGroup(Shape, frozen=True, kw_only=True):
    """Keys on which a principal has the same permissions."""

    allowed: tuple[str, ...]
    conditional: tuple[str, ...]
    is_indirect: bool
    """Whether the principal must assume a role first."""
    count: int
    keys: tuple[str, ...]
    """The ARNs of the keys or, if `is_inverted`, of all other reviewed keys."""
    is_inverted: bool


class PrincipalKeys(Shape, frozen=True, kw_only=True):
    principal: str
    type: str
    count: int
    """The number of keys that it can use in any way."""
    groups: tuple[KeyGroup, ...]
    roles: tuple[str, ...]
    """The roles with access that it can assume. Another account's entry stands for that account's roles."""


class AccessReview(Shape, frozen=True, kw_only=True):
    account: str
    region: str
    time: UnixSeconds
    thresholds: Thresholds
    key_count: int
    """The number of reviewed keys."""
    aliases: dict[str, tuple[str, ...]]
    """By key ARN, for the keys that have any."""
    findings: tuple[Finding, ...]
    principals: tuple[PrincipalKeys, ...]
    left_out: tuple[str, ...]
    not_covered: str
    trusted_findings: int = 0
    """The number of findings that are left out because their principal is trusted."""
    omissions: tuple[str, ...] = ()
    """Those of `left_out` that may hide a finding in this account and region."""


def described(group: KeyGroup) -> str:
    """Lists a group's actions, as in `Encrypt, Decrypt; under conditions: CreateGrant`."""
    allowed, conditional = (", ".join(name[4:] for name in each) for each in (group.allowed, group.conditional))
    return "; ".join(filter(None, (allowed, conditional and f"under conditions: {conditional}")))


def csv_rows(review: AccessReview) -> Iterator[Sequence[str]]:
    """Yields the omissions, the findings, and then each principal's keys.

    The key `*` stands for all reviewed keys except those of the `except` rows that follow it.
    """

    def row(kind: str, subject: str, key: str, detail: str) -> Sequence[str]:
        return kind, subject, key, " ".join(review.aliases.get(key, ())), detail

    for text in (*review.left_out, review.not_covered):
        yield row("not-checked", review.account, "", text)
    for finding in review.findings:
        is_key = finding.kind.endswith("-key")
        yield row(finding.kind, finding.subject, finding.subject if is_key else "", finding.detail)
    for each in review.principals:
        yield from (row("can-assume", each.principal, "", role) for role in each.roles)
        for group in each.groups:
            kind, detail = "can-use-through-role" if group.is_indirect else "can-use", described(group)
            if group.is_inverted:
                yield row(kind, each.principal, "*", detail)
            yield from (row("except" if group.is_inverted else kind, each.principal, key, detail) for key in group.keys)
