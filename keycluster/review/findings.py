"""The results of an access review, and their rows in a CSV file. The console and the CLI show these."""

from collections.abc import Iterable, Iterator, Sequence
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
    "permanent-credential": "Permanent access keys",
    "unreviewed-key": "Keys that weren't reviewed",
}
"""The kinds of finding, most urgent first, each with its title."""
NOT_COVERED: Final = (
    "the root's access keys, which only operators can list; whoever another account lets assume its roles; and, unlike "
    "in `keycluster key access`, sessions that began under an earlier trust policy, and access that a principal could "
    "give itself"
)
CONDITIONAL_ROLE_TEXT: Final = "depending on conditions, or on another account's trust policies"
OF_OTHER_REGIONS: Final = (
    "other regions' policies and uses of multi-Region keys, which decrypt the same data (review those regions too)"
)
OF_GUARDRAIL: Final = (
    "the conditions of the region's guardrail, which can only deny access that is listed as conditional"
)
SUSPENDED_TEXT: Final = (
    "The account is suspended or closed, so nobody can use its keys. The listed access returns if it is resumed."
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
    """The roles with access that it may be able to assume. Another account's entry stands for that account's roles."""
    conditional_roles: tuple[str, ...] = ()
    """Those of `roles` for which that depends on a condition, or on a trust policy that the review can't read."""
    grants: dict[str, int] | None = None
    """The number of its grants, by key ARN."""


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
    """The checks that couldn't be made, so that a finding may be missing (safety rule 4)."""
    not_covered: str
    """The review's scope: the things that it never lists, whatever the caller may read."""
    trusted_findings: int = 0
    """The number of findings that are left out because their principal is trusted."""
    is_suspended: bool = False
    """If true, nobody has the listed access now."""


def counted_items(findings: Iterable[Finding], kind: str) -> list[list[Finding]]:
    """Returns the findings for each key, role or access key that the kind's title counts.

    An access key's subject is its user, who may have two. A shared key has a finding for each outsider.
    """
    items: dict[object, list[Finding]] = {}
    for place, finding in enumerate(findings):
        if finding.kind == kind:
            items.setdefault(place if kind.endswith("-credential") else finding.subject, []).append(finding)
    return list(items.values())


def described(group: KeyGroup) -> str:
    """Lists a group's actions, as in `Encrypt, Decrypt; under conditions: CreateGrant`."""
    allowed, conditional = (", ".join(name[4:] for name in each) for each in (group.allowed, group.conditional))
    return "; ".join(filter(None, (allowed, conditional and f"under conditions: {conditional}")))


def csv_rows(review: AccessReview) -> Iterator[Sequence[str]]:
    """Yields the omissions, the scope, the findings, and then each principal's keys.

    The key `*` stands for all reviewed keys except those of the `except` rows that follow it.
    """

    def row(kind: str, subject: str, key: str, detail: str) -> Sequence[str]:
        return kind, subject, key, " ".join(review.aliases.get(key, ())), detail

    if review.is_suspended:
        yield row("suspended", review.account, "", SUSPENDED_TEXT)
    yield from (row("not-checked", review.account, "", text) for text in review.left_out)
    yield row("never-listed", review.account, "", review.not_covered)
    for finding in review.findings:
        is_key = finding.kind.endswith("-key")
        yield row(finding.kind, finding.subject, finding.subject if is_key else "", finding.detail)
    for each in review.principals:
        for role in each.roles:
            yield row("may-assume" if role in each.conditional_roles else "can-assume", each.principal, "", role)
        yield from (row("grants", each.principal, key, str(count)) for key, count in (each.grants or {}).items())
        for group in each.groups:
            kind, detail = "can-use-through-role" if group.is_indirect else "can-use", described(group)
            if group.is_inverted:
                yield row(kind, each.principal, "*", detail)
            yield from (row("except" if group.is_inverted else kind, each.principal, key, detail) for key in group.keys)
