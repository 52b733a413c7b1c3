"""Derives an access review's findings from a snapshot."""

import re
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from datetime import UTC, datetime
from functools import cache, partial
from typing import Final

from keycluster.cluster.key_specs import SYMMETRIC_DEFAULT
from keycluster.cluster.policies import Policy
from keycluster.cluster.policies.conditions import WrittenCondition
from keycluster.cluster.policies.trust import CLAIMS_OF_NO_SUBJECT, trust_problem
from keycluster.cluster.schema.keys.records import AWS_KMS
from keycluster.cluster.wire.access import CONDITIONAL, AccessDecision, IdentityDetails
from keycluster.reports.access_reports import LIMITED_TEXT
from keycluster.reports.role_chains import OUTSIDE
from keycluster.review.findings import (
    KINDS,
    NOT_COVERED,
    OF_GUARDRAIL,
    OF_OTHER_REGIONS,
    AccessReview,
    Finding,
    KeyGroup,
    PrincipalKeys,
    Thresholds,
)
from keycluster.review.indirect import IndirectPermissions
from keycluster.review.key_sets import members
from keycluster.review.permissions import KeyPermissions, Permissions
from keycluster.review.principals import Parties
from keycluster.review.snapshot import Progress, Snapshot
from keycluster.review.trusted import Trusted

DAY_S: Final = 86_400
_UNREADABLE: Final = (
    "it needs kms:ListAliases, and on the key kms:DescribeKey, kms:ListResourceTags, kms:GetKeyPolicy, kms:ListGrants, "
    "kms:GetKeyRotationStatus, kms:ListKeyRotations and kms:GetKeyLastUsage"
)


def review_account(
    snapshot: Snapshot, thresholds: Thresholds, progress: Progress, trust: Sequence[str] = ()
) -> AccessReview:
    """Blocking: it takes seconds for a large account. An exception from `progress` ends it."""
    trusted = Trusted(trust)
    parties, findings, trusts = Parties(snapshot), list[Finding](), {}
    on_keys = KeyPermissions(parties)
    for number, key in enumerate(snapshot.keys):
        progress(f"Compiled {number:,} of {len(snapshot.keys):,} key policies")
        on_keys.add(key)
    for number, (role, policy, decisions) in enumerate(parties.trusts()):
        progress(f"Analysed {number:,} trust policies")
        trusts[role.arn] = decisions
        findings += _trust_findings(role, policy, decisions, parties, trusted)
    direct = {}
    for number, identity in enumerate(parties.by_identity):
        progress(f"Analysed {number:,} of {len(parties.by_identity):,} principals")
        direct[identity] = on_keys.of(identity)
    chains, principals, outside = IndirectPermissions(parties, trusts, direct), [], defaultdict(list)
    arns = cache(partial(_arns, [key.arn for key in snapshot.keys]))
    for number, (identity, party) in enumerate(parties.by_identity.items()):
        progress(f"Followed the roles of {number:,} of {len(parties.by_identity):,} principals")
        indirect, groups, named = chains.of(identity), [], on_keys.naming(identity)
        for permissions in (direct[identity], indirect.permissions):
            for allowed, conditional, keys in permissions.groups():
                listed, is_inverted = arns(keys)
                group = KeyGroup(
                    allowed=allowed, conditional=conditional, is_indirect=permissions is indirect.permissions,
                    count=keys.bit_count(), keys=listed, is_inverted=is_inverted,
                )  # fmt: skip
                groups.append(group)
                # A public key is one finding, not another for each outsider that some policy names.
                shared = keys if group.is_indirect else keys & named
                for place in members(shared) if party.type in OUTSIDE else ():
                    if not trusted.hides(party.arn):
                        outside[place].append((party.arn, group))
        count = (direct[identity].keys | indirect.permissions.keys).bit_count()
        if count or party.type not in OUTSIDE:
            grants = on_keys.grants_of(identity) or None
            keys_of = partial(PrincipalKeys, principal=party.arn, type=party.type, roles=indirect.roles, grants=grants)
            principals.append(keys_of(count=count, groups=tuple(groups), conditional_roles=indirect.conditional_roles))
    public = direct.get("*", Permissions()).public, chains.of_strangers().possible
    findings += [*_sharing_findings(snapshot, outside, public), *_key_findings(snapshot, thresholds)]
    findings += _credential_findings(snapshot, thresholds)
    findings += [Finding(kind="unreviewed-key", subject=key.key_arn, detail=_UNREADABLE) for key in snapshot.unreadable]
    aliases = [
        *((key.arn, key.aliases) for key in snapshot.keys),
        *((k.key_arn, k.aliases) for k in snapshot.unreadable),
    ]
    return AccessReview(
        account=snapshot.account_id,
        region=snapshot.account.region,
        time=snapshot.account.time,
        thresholds=thresholds,
        key_count=len(snapshot.keys),
        aliases={arn: names for arn, names in aliases if names},
        findings=tuple(sorted(findings, key=lambda finding: list(KINDS).index(finding.kind))),
        principals=tuple(sorted(principals, key=lambda each: (each.type not in OUTSIDE, -each.count, each.principal))),
        left_out=tuple(_omissions(snapshot, thresholds, is_inconsistent=parties.is_inconsistent)),
        not_covered="; ".join(_out_of_scope(snapshot)),
        trusted_findings=trusted.hidden,
        is_suspended=snapshot.account.is_suspended,
    )


def _arns(arns: Sequence[str], keys: int) -> tuple[tuple[str, ...], bool]:
    """Returns the keys' ARNs and False or, if that is much shorter, the other keys' and True."""
    is_inverted = keys.bit_count() > max(len(arns) // 2, 10)
    return tuple(arns[place] for place in members(~keys & (1 << len(arns)) - 1 if is_inverted else keys)), is_inverted


def _trust_findings(
    role: IdentityDetails, policy: Policy, decisions: Mapping[str, AccessDecision], parties: Parties, trusted: Trusted
) -> Iterator[Finding]:
    if problem := trust_problem(policy.document):
        yield Finding(kind="open-trust", subject=role.arn, detail=problem)
    for identity, decision in decisions.items():
        party, tests = parties.by_identity[identity], [one for one in decision.conditions if one.statement]
        is_linked = parties.by_identity[role.unique_id].type == "service"
        if party.type not in OUTSIDE or (party.type == "service principal" and is_linked):
            continue
        anyone = LIMITED_TEXT if decision.is_limited else "Every account"
        of_tokens = f"Tokens from {party.arn.partition('/')[2]}"
        who = {"anyone": anyone, "provider": of_tokens, "anchor": f"Certificates from {party.arn}"}.get(party.type)
        terms = "".join(f", {'if' if one.effect == 'Allow' else 'unless'} {one.text}" for one in tests)
        is_public = party.type == "anyone" and not decision.is_limited
        is_open = is_public or (party.type == "provider" and _admits_every_token(policy, party.arn))
        is_open |= party.type == "anchor" and _admits_every_certificate(policy, party.arn)
        if is_open or not trusted.hides(party.arn):
            kind = "open-trust" if is_open else "outside-trust"
            yield Finding(kind=kind, subject=role.arn, detail=f"{who or party.arn} can assume it{terms}.")


def _admits_every_token(policy: Policy, provider: str) -> bool:
    """Whether an Allow for the provider tests no claim that tells its subjects apart."""

    def restricts(condition: WrittenCondition) -> bool:
        name = condition.key.name
        return name.startswith("oidc:") and name not in CLAIMS_OF_NO_SUBJECT and _needs_value(condition)

    allows = (one for one in policy.document.statements if one.admits_tokens and provider in one.named.providers)
    return any(not any(map(restricts, one.conditions)) for one in allows)


def _admits_every_certificate(policy: Policy, anchor: str) -> bool:
    """Whether an Allow for the anchor tests none of the names that tell its certificates apart."""

    def restricts(condition: WrittenCondition) -> bool:
        is_name = condition.part.startswith(("x509subject/", "x509san/")) or "SourceIdentity" in condition.key.name
        return is_name and _needs_value(condition) and not condition.operator.endswith("IfExists")

    allows = (one.conditions for one in policy.document.statements if one.admits_certificates)
    return any(any(anchor in one.values for one in tests) and not any(map(restricts, tests)) for tests in allows)


def _needs_value(condition: WrittenCondition) -> bool:
    fixed = (re.sub(r"\$\{[^}]*\}", "", value) for value in condition.values)
    is_wildcard = any(not value.strip("*?" if "Like" in condition.operator else "") for value in fixed)
    return not is_wildcard and "Not" not in condition.operator and condition.operator != "Null"


def _sharing_findings(
    snapshot: Snapshot, outside: Mapping[int, list[tuple[str, KeyGroup]]], public: Sequence[Mapping[str, int]]
) -> Iterator[Finding]:
    """Yields a finding for each key that a principal outside the account can use.

    Access for the principal `*` is a `public-key` finding if every account has it. If conditions limit it to particular
    organisations, users or roles, it is a `shared-key` finding, like access for a named outsider.

    `outside` lists the outsiders and their actions, by the key's position in the snapshot. `public` has two mappings
    from an action to the keys on which every account may perform it: first directly, and then by assuming a role.
    """
    for place, groups in sorted(outside.items()):
        for principal, group in groups:
            way = ", by assuming a role" if group.is_indirect else ""
            actions = defaultdict(list)
            for action in (*group.allowed, *group.conditional):
                if principal == "*" and public[group.is_indirect].get(action, 0) >> place & 1:
                    actions["public-key", "Every account"].append(action[4:])
                else:
                    actions["shared-key", LIMITED_TEXT if principal == "*" else principal].append(action[4:])
            for (kind, who), names in actions.items():
                # Such a chain may pass through another account, whose trust policies the review can't read.
                unsure = [name for name in names if group.is_indirect and f"kms:{name}" in group.conditional]
                terms = f" That depends on conditions, or on other accounts, for {', '.join(unsure)}." if unsure else ""
                detail = f"{who} may call {', '.join(names)}{way}.{terms}"
                yield Finding(kind=kind, subject=snapshot.keys[place].arn, detail=detail)


def _key_findings(snapshot: Snapshot, thresholds: Thresholds) -> Iterator[Finding]:
    now, tracked = snapshot.account.time, snapshot.account.tracking_start_date
    for arn, _, _, summary, details in snapshot.keys:
        if summary.key_state in ("PendingDeletion", "PendingReplicaDeletion"):
            continue
        used = details.last_used_date
        since = used or max(summary.creation_date, tracked or now)
        if now - since >= thresholds.unused_days * DAY_S and tracked is not None:
            yield Finding(kind="unused-key", subject=arn, detail=_unused(used, since))
        material, problems = details.material_date, []
        if summary.key_spec == SYMMETRIC_DEFAULT and summary.origin == AWS_KMS and not details.is_rotating:
            problems.append("Automatic rotation is off.")
        if material is not None and now - material > (thresholds.material_days + details.is_rotating) * DAY_S:
            problems.append(f"Its material is from {_date(material)}.")
        if problems:
            yield Finding(kind="unrotated-key", subject=arn, detail=" ".join(problems))


def _credential_findings(snapshot: Snapshot, thresholds: Thresholds) -> Iterator[Finding]:
    now = snapshot.account.time
    for key in snapshot.access_keys:
        name, since = key.access_key_id + ("" if key.is_active else " (inactive)"), key.last_used or key.created
        if now - since >= thresholds.unused_days * DAY_S:
            yield Finding(
                kind="unused-credential", subject=key.user_arn, detail=f"{name}: {_unused(key.last_used, since)}"
            )
        if now - key.created >= thresholds.credential_days * DAY_S:
            yield Finding(
                kind="old-credential", subject=key.user_arn, detail=f"{name}: Created on {_date(key.created)}."
            )
        if key.is_active:
            used = "It has no recorded use" if key.last_used is None else f"Last used on {_date(key.last_used)}"
            yield Finding(kind="permanent-credential", subject=key.user_arn, detail=f"{name}: {used}.")


def _out_of_scope(snapshot: Snapshot) -> Iterator[str]:
    account = snapshot.account
    if any(key.summary.multi_region for key in snapshot.keys):
        yield OF_OTHER_REGIONS
    if any(one.decision.access == CONDITIONAL for one in (*account.guardrail_for_own, *account.guardrail_for_others)):
        yield OF_GUARDRAIL
    yield NOT_COVERED


def _omissions(snapshot: Snapshot, thresholds: Thresholds, *, is_inconsistent: bool) -> Iterator[str]:
    account, tracked = snapshot.account, snapshot.account.tracking_start_date
    if count := len(snapshot.unreadable):
        yield f"{count:,} of {count + len(snapshot.keys):,} keys, whose details you may not read"
    if count := snapshot.unreadable_users:
        yield f"the access keys of {count:,} users, which need iam:ListAccessKeys and iam:GetAccessKeyLastUsed"
    if is_inconsistent:
        yield "policies or groups that changed during the review: run it again"
    if tracked is None:
        yield "unused keys or access keys: the region hasn't begun to record their use"
    elif any(key.summary.creation_date < tracked - DAY_S for key in snapshot.keys) and (
        account.time - tracked < thresholds.unused_days * DAY_S
    ):
        yield f"unused keys: the region has recorded uses only since {_date(tracked)}"


def _unused(last_used: float | None, since: float) -> str:
    return f"No recorded use since {_date(since)}." if last_used is None else f"Last used on {_date(last_used)}."


def _date(time: float) -> str:
    return datetime.fromtimestamp(time, UTC).strftime("%Y-%m-%d")
