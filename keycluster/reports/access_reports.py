"""Reports on a key's access: who can use it, and who would gain or lose access under a new key policy.

A report is complete, or has the omissions in `left_out`.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from typing import Final

from msgspec.structs import asdict, replace

from keycluster.client.key_client import RegionOperations
from keycluster.cluster.wire import access
from keycluster.cluster.wire.access import ALLOWED, ASSUME_ROLE, CONDITIONAL, DENIED, ActionAccess, PrincipalAccess
from keycluster.cluster.wire.arn import account_of
from keycluster.cluster.wire.errors import AccessDeniedException
from keycluster.cluster.wire.key_ids import is_multi_region
from keycluster.cluster.wire.shape import Shape
from keycluster.reports.access_paths import AccessPath, RoleGraph, extend
from keycluster.reports.live_sessions import LiveSessions
from keycluster.reports.principal_names import Selection, resolve_principal
from keycluster.reports.role_chains import OUTSIDE

LIMITED_TEXT: Final = "The organisation or identities that a condition names"
_RANKS: Final = {DENIED: 0, CONDITIONAL: 1, ALLOWED: 2}
_ESCALATING: Final = (
    "kms:PutKeyPolicy", "kms:CreateGrant", "kms:ReplicateKey",
    "kms:TagResource", "kms:UntagResource", "kms:CreateAlias", "kms:UpdateAlias", "kms:DeleteAlias",
)  # fmt: skip
"""The actions with which a principal may be able to give itself more access to a key.

Tags and aliases count, because policy conditions can test them. For example, a principal may be allowed to decrypt with
any key that has `alias/app` (`kms:ResourceAliases`). By moving that alias with UpdateAlias, it gains another key.

The report errs towards listing too many such principals.
"""
_BY_REENCRYPTING: Final = {"kms:Decrypt": "kms:ReEncryptFrom", "kms:Encrypt": "kms:ReEncryptTo"}
"""The action that achieves the same as each of these, for a caller that can use any other key."""
_ACTIONS_NAMED_MAX: Final = 4

Progress = Callable[[int], None]
"""Is called after each page with the number of principals found so far."""


class KeyAccessReport(Shape, frozen=True, kw_only=True):
    key_arn: str
    actions: tuple[str, ...]
    principals: tuple[PrincipalAccess, ...]
    """Direct access."""
    paths: tuple[AccessPath, ...]
    """Access by assuming roles."""
    escalations: tuple[AccessPath, ...]
    """Permissions with which a principal may be able to give itself access."""
    left_out: tuple[str, ...]
    """The checks that couldn't be made, so that access may be missing (safety rule 4)."""
    not_covered: str
    """The report's scope: the ways to this key's data that the region can't list, whatever the caller may read."""
    selected: tuple[str, ...] = ()
    """Each way in which the name in `principal_filter` was understood."""


class PolicyPreview(access.PreviewKeyPolicyResponse, frozen=True, kw_only=True):
    gained_paths: tuple[AccessPath, ...] = ()
    """The paths to each role that gains access, or whose conditions change."""
    lost_paths: tuple[AccessPath, ...] = ()
    """The paths to each role that loses access."""
    left_out: tuple[str, ...] = ()


def direction(change: ActionAccess) -> str:
    """Returns `gains`, `loses`, or `changes` if only the conditions differ."""
    difference = _RANKS[change.decision.access] - _RANKS[(change.previous or change.decision).access]
    return "gains" if difference > 0 else "loses" if difference < 0 else "changes"


async def key_access(
    client: RegionOperations,
    key_id: str,
    *,
    action_names: Sequence[str] | None = None,
    principal_filter: str | None = None,
    include_denied: bool = False,
    progress: Progress = lambda _: None,
) -> KeyAccessReport:
    """Finds who can use a key, directly or by assuming roles, and who could give themselves access.

    Raises ValidationException if `principal_filter` names no known principal.
    """
    principals: list[PrincipalAccess] = []
    # Also ask for the actions with which a principal could obtain the named ones.
    needed = action_names and tuple(dict.fromkeys((*action_names, *_ESCALATING, *_BY_REENCRYPTING.values())))
    # The filter applies last, because a selected principal's path may lead through any role. It needs the
    # principals without access too, to tell them from a mistyped name.
    lists_all = include_denied or bool(principal_filter)
    async for page in client.paginate(
        client.get_key_access, key_id=key_id, action_names=needed or None, include_denied=lists_all
    ):
        extend(principals, page.principals)
        progress(len(principals))
    graph = await RoleGraph.load(client, principals, progress=lambda count: progress(len(principals) + count))
    sessions = await LiveSessions.load(client, page.key_arn)
    actions = tuple(dict.fromkeys(action_names or page.actions))

    # Separate the principals that have access from those that could give it to themselves, through the key or IAM.
    escalating = {action for action in _ESCALATING if is_multi_region(page.key_arn) or action != "kms:ReplicateKey"}
    direct = _only(principals, actions.__contains__, include_denied=include_denied)
    empowered = [
        each for row in principals for each in _only([row], (escalating | _reencryptions(row, actions)).__contains__)
    ]
    # AssumeRole is no escalation by itself: the paths below follow it.
    empowered += _only(graph.identity_access, ASSUME_ROLE.__ne__)
    paths = list(graph.paths_to(direct, sessions))
    escalations = [*_direct_paths(empowered), *graph.paths_to(empowered, sessions)]

    entries = list(
        dict.fromkeys([row.principal for row in principals] + [path.principal for path in paths + escalations])
    )
    selection = Selection(set(entries))
    if principal_filter:
        trusts = (path.steps[0].decision for path in paths + escalations if path.type == "provider")
        conditions = [condition.text for decision in trusts for condition in decision.conditions]
        selection = await resolve_principal(client, principal_filter, entries, sessions, trust_conditions=conditions)

    # Omissions are judged before the filter, because the selected principal may hold a session that couldn't be listed.
    types = {path.type for path in (*_direct_paths(direct), *paths, *escalations)}
    of_sessions = sessions.left_out if types & {"role", "session", "service"} else ()
    return KeyAccessReport(
        key_arn=page.key_arn,
        actions=actions,
        principals=tuple(row for row in direct if row.principal in selection.entries),
        paths=tuple(path for path in paths if path.principal in selection.entries),
        escalations=tuple(path for path in escalations if path.principal in selection.entries),
        left_out=(*graph.left_out, *of_sessions, *selection.left_out),
        not_covered=_not_covered(
            types, await _related_regions(client, page.key_arn) if is_multi_region(page.key_arn) else ""
        ),
        selected=tuple(selection.meanings),
    )


def _reencryptions(row: PrincipalAccess, actions: Sequence[str]) -> set[str]:
    """Returns the ReEncrypt actions that would give a principal more of `actions` than it has anyway."""
    decisions = {action: one.decision for one in row.access for action in one.actions}
    allowed = {action for action, decision in decisions.items() if decision.access == ALLOWED}
    return {
        other
        for action, other in _BY_REENCRYPTING.items()
        if action in actions and action not in allowed and decisions.get(action) != decisions.get(other)
    }


def _not_covered(types: set[str], related_regions: str) -> str:
    """Names the ways that can't be listed, given the types of principal that have access."""
    related = f"who can use the related keys in {related_regions}, which decrypt the same data under their own policies"
    ways = {
        related: related_regions,
        "whoever another account with access lets assume its roles": types & {"account", "external", "anyone"},
        "the users in a service's own account": types & {"service", "service principal"},
        "operators, who can create an access key for any account": True,
    }
    return "; ".join(text for text, applies in ways.items() if applies)


async def _related_regions(client: RegionOperations, key_arn: str) -> str:
    """Names the other regions of a multi-Region key. Returns "" if it certainly has none."""
    where = "any other regions"
    with suppress(AccessDeniedException):
        if related := (await client.describe_key(key_id=key_arn)).key_metadata.multi_region_configuration:
            keys = (related.primary_key, *(related.replica_keys or ()))
            where = ", ".join(each.region or "" for each in keys if each is not None and each.arn != key_arn)
    return where


def _only(
    rows: Iterable[PrincipalAccess], is_kept: Callable[[str], bool], *, include_denied: bool = False
) -> list[PrincipalAccess]:
    """Returns the rows with only some actions, and without those that have none of them."""
    kept = []
    for row in rows:
        entries = (replace(one, actions=tuple(filter(is_kept, one.actions))) for one in row.access)
        if remaining := tuple(
            one for one in entries if one.actions and (include_denied or one.decision.access != DENIED)
        ):
            kept.append(replace(row, access=remaining))
    return kept


def _direct_paths(rows: Iterable[PrincipalAccess]) -> list[AccessPath]:
    return [
        AccessPath(
            principal=row.principal,
            type=row.type,
            actions=one.actions,
            access=one.decision.access,
            decision=one.decision,
        )
        for row in rows
        for one in row.access
        if one.decision.access != DENIED
    ]


async def policy_preview(
    client: RegionOperations, key_id: str, policy: str, *, progress: Progress = lambda _: None
) -> PolicyPreview:
    """Returns all pages of PreviewKeyPolicy as one, with the principals that can assume an affected role."""
    pages = client.paginate(client.preview_key_policy, key_id=key_id, policy=policy)
    first = await anext(pages)
    changes = list(first.changes)
    async for page in pages:
        if page.error is not None:  # A principal that the policy names has just been deleted.
            return PolicyPreview(**asdict(page))
        extend(changes, page.changes)
        progress(len(changes))
    preview = PolicyPreview(**asdict(replace(first, changes=tuple(changes), next_marker=None)))
    if all(row.type in ("root", "user") for row in changes):
        return preview
    gained, lost = list[PrincipalAccess](), list[PrincipalAccess]()
    for row in changes:
        losses = [one for one in row.access if direction(one) == "loses"]
        lost.append(replace(row, access=tuple(replace(one, decision=one.previous or one.decision) for one in losses)))
        gained.append(replace(row, access=tuple(one for one in row.access if one not in losses)))
    graph = await RoleGraph.load(client, [*gained, *lost], progress=lambda count: progress(len(changes) + count))
    return replace(
        preview,
        gained_paths=tuple(graph.paths_to(gained)),
        lost_paths=tuple(graph.paths_to(lost)),
        left_out=graph.left_out,
    )


def policy_risks(preview: PolicyPreview) -> list[str]:
    """Returns a sentence for a lockout, for public access, and for each outside party that may gain access."""
    gains = ((row, one) for row in preview.changes for one in row.access if direction(one) != "loses")
    paths = _direct_paths(replace(row, access=(one,)) for row, one in gains)
    lockout = ["This policy locks you out: you could not change it again."] if preview.locks_out_caller else []
    return lockout + _exposures([*paths, *preview.gained_paths], "would be able to")


def current_exposures(report: KeyAccessReport) -> list[str]:
    """Returns a warning for each way in which every account can use the key: directly, or by assuming a role."""
    paths = [*_direct_paths(report.principals), *report.paths]
    return _exposures([path for path in paths if path.is_public], "can")


def _exposures(paths: Iterable[AccessPath], verb: str) -> list[str]:
    """Describes the paths of principals outside the account. Public access comes first."""
    actions: defaultdict[tuple[bool, str, str], dict[str, None]] = defaultdict(dict)
    for path in (path for path in paths if path.type in OUTSIDE):
        party = {
            "anyone": "Public access: every account" if path.is_public else LIMITED_TEXT,
            "account": f"Account {account_of(path.principal)}",
            "external": f"{path.principal}, of account {account_of(path.principal)},",
            "provider": f"Holders of identity tokens from {path.principal.partition('/')[2]}",
            "anchor": f"Holders of certificates from {path.principal}",
            "service principal": f"The service {path.principal}",
        }[path.type]
        way = f", by assuming {path.steps[0].role}" if path.steps else ""
        decisions = (path.decision, *(step.decision for step in path.steps))
        if any(one.statement or one.grant_id for decision in decisions for one in decision.conditions):
            way += ", under conditions"
        actions[not path.is_public, party, way] |= dict.fromkeys(path.actions)
    return [f"{party} {verb} call {_listed(list(names))}{way}." for (_, party, way), names in sorted(actions.items())]


def _listed(actions: Sequence[str]) -> str:
    named, more = actions[:_ACTIONS_NAMED_MAX], len(actions) - _ACTIONS_NAMED_MAX
    return ", ".join(action.removeprefix("kms:") for action in named) + (f" and {more} more" if more > 0 else "")


def condition_word(conditions: Sequence[access.AccessCondition], place: int) -> str:
    """Returns the word before a decision's condition. A grant and a policy's Allow are two ways in, not two limits."""

    def way(condition: access.AccessCondition) -> str:
        kind = condition.statement.policy_type if condition.statement else ""
        return "grant" if condition.grant_id else "policy" if kind in ("key policy", "identity policy") else ""

    own = conditions[place]
    if own.effect != "Allow":
        return "unless"
    earlier = {way(one) for one in conditions[:place] if one.effect == "Allow"} - {""}
    return "or if" if way(own) and earlier and way(own) not in earlier else "if"
