"""Estimates the cost that a command imposes on other accounts: time in `apply`, and space on every disk.

A write rewrites the whole row of its key, user or role. A row can be 180 kB, which takes each node about 5 ms. `apply`
also evaluates, and may have to compile, the policies that authorize the write. Commands are applied serially, so an
account's share of the commands in flight is measured by this work and not only by their number.

The estimate compiles nothing and assumes that no policy is cached, because the nodes' caches differ.
"""

from dataclasses import dataclass, replace
from typing import Final

import structlog

from keycluster.cluster.authorisation.principal_policies import load_session_policies
from keycluster.cluster.failures import MACHINE_FAILURES, describe_bug
from keycluster.cluster.schema.commands import Caller, CommandMalformed, decode_command, tag_of
from keycluster.cluster.schema.declaration import Footprint, SentBy
from keycluster.cluster.schema.iam.credentials import load_access_key
from keycluster.cluster.schema.iam.groups import load_group
from keycluster.cluster.schema.iam.identities import IdentityKind, UserRecord, load_identity, load_role, load_user
from keycluster.cluster.schema.iam.instance_profiles import profile_row
from keycluster.cluster.schema.iam.managed_policies import attached_policy, load_default_version, policy_row
from keycluster.cluster.schema.iam.oidc_providers import provider_row, provider_url
from keycluster.cluster.schema.iam.sessions import load_session_terms
from keycluster.cluster.schema.keys.aliases import AliasRecord, alias_row
from keycluster.cluster.schema.keys.records import KeyRecord, key_row
from keycluster.cluster.schema.limits import ALIAS_PREFIX
from keycluster.cluster.schema.operations import COMMANDS
from keycluster.cluster.schema.records import StateReader, Table, decode_record, encode_record, load
from keycluster.cluster.schema.region.voids import command_name, load_quarantines
from keycluster.cluster.schema.roles_anywhere.logins import CreateSession
from keycluster.cluster.schema.roles_anywhere.records import ANCHORS, CRLS, PROFILES, resource_row
from keycluster.cluster.state_machine.iam.policy_holders import identity_policies_of
from keycluster.cluster.state_machine.iam.targets import Holder
from keycluster.cluster.types import AccountId, KeyId
from keycluster.cluster.wire.arn import Arn

UNIT_BYTES: Final = 1_024
"""A command costs one extra unit per this many bytes written. A key without a long policy or many tags is smaller."""
UNIT_POLICY_CHARACTERS: Final = 4_096
UNIT_WILDCARDS: Final = 32
"""A command costs one extra unit per this many wildcards and variables in the policies that authorize it, and one per
`UNIT_POLICY_CHARACTERS` characters of them."""
WILDCARD_UNITS_MAX: Final = 32
"""Cap on the units for wildcards: the policy evaluation step budget bounds their cost, however many there are."""
UNIT_NAMES: Final = 4
"""A command costs one extra unit per this many users and roles named in a new policy, because `apply` reads each row.
"""
UNIT_CRL_ENTRIES: Final = 8
"""A command costs one extra unit per this many entries of a CRL that it enforces: `apply` looks up each one's sessions.
The largest CRL thus uses up about one burst allowance (`write_queues.py`)."""
POLICY_CHARACTERS_MAX: Final = 262_144
"""Limits the policies of one principal that the estimate reads. The step budget stops `apply` at about this much."""
VOTE_UNITS: Final = 3
"""The extra cost of a quarantined command. Votes take turns, and later writes and a new leader wait for them."""
SUSPECT_UNITS: Final = 16
"""The extra cost of a command that is likely to be void, or whose cost can't be estimated."""

log = structlog.get_logger(__name__)


@dataclass(frozen=True, slots=True)
class CommandCost:
    units: int
    """The cost, as a multiple of an ordinary command's."""
    grows: bool
    """Whether the command increases the size of the region's state."""
    operators: bool = False
    """Whether only operators may issue the command. If so, it doesn't wait behind its account's other commands."""


SMALLEST: Final = CommandCost(units=1, grows=False)


def cost_of(command: bytes, state: StateReader, *, is_suspect: bool = False) -> CommandCost:
    """Estimates an encoded command's cost from this node's applied state. `is_suspect`: it is likely to be void."""
    try:
        cost = _estimate(command, state)
    except MACHINE_FAILURES:
        raise
    except Exception as error:  # noqa: BLE001  # A forwarded command would otherwise stop each leader in turn.
        name, cause = command_name(tag_of(command)), describe_bug(error)
        log.error("cost estimate failed", command=name, cause=cause)  # noqa: TRY400  # The message may have secrets.
        return CommandCost(1 + SUSPECT_UNITS, grows=True)
    quarantines = load_quarantines(state)
    if not quarantines or tag_of(command) not in quarantines:
        return cost
    return replace(cost, units=cost.units + (SUSPECT_UNITS if is_suspect else VOTE_UNITS))


def _estimate(command: bytes, state: StateReader) -> CommandCost:
    try:
        decoded = decode_command(command)
    except CommandMalformed:
        return SMALLEST  # `apply` rejects it.
    declared, account = COMMANDS[type(decoded.body)], decoded.caller.account
    footprint = declared.cost(decoded.body)
    keys, target = _key_rows(footprint, account, state), _target(footprint, account, state)
    size = len(command)
    if isinstance(decoded.body, CreateSession):  # Otherwise every login would count against `UNITS_A_SECOND`.
        size -= UNIT_BYTES
    written = max(size, sum(map(len, keys)), 0 if target is None else len(encode_record(target)))
    if url := provider_url(footprint.provider):
        written = max(written, len(state.get(Table.OIDC_PROVIDERS, provider_row(account, url)) or b""))
    if arn := footprint.managed_policy:
        written = max(written, len(state.get(Table.MANAGED_POLICIES, policy_row(account, arn)) or b""))
    if name := footprint.instance_profile:
        written = max(written, len(state.get(Table.INSTANCE_PROFILES, profile_row(account, name)) or b""))
    if resource_id := footprint.certificate_resource:
        row = resource_row(account, resource_id)
        written = max(written, *(len(state.get(kind.table, row) or b"") for kind in (ANCHORS, PROFILES, CRLS)))
    new = footprint.new_policy or ""
    policies = [
        new,
        *(decode_record(row, KeyRecord).policy or "" for row in keys),
        *_caller_policies(decoded.caller, state),
        *_budgeted_policies(footprint, target, state),
        _trust_policy(footprint.assumed_role, state),
    ]
    lookups = _names_in(new) // UNIT_NAMES + _crl_entries(footprint, account, state) // UNIT_CRL_ENTRIES
    return CommandCost(
        units=1 + written // UNIT_BYTES + _policy_units("".join(policies)) + lookups,
        grows=declared.grows,
        operators=declared.sent_by is SentBy.OPERATOR,
    )


def _policy_units(text: str) -> int:
    """Returns a policy's cost units, from its length and its wildcards. Each JSON escape counts as a wildcard, since it
    may encode one."""
    wildcards = sum(map(text.count, ("*", "?", "$", "\\u")))
    return len(text) // UNIT_POLICY_CHARACTERS + min(wildcards // UNIT_WILDCARDS, WILDCARD_UNITS_MAX)


def _names_in(policy: str) -> int:
    """Returns an upper bound on the users and roles among a policy's principals: each one's ARN contains a slash."""
    has_principals = "Principal" in policy or "\\u" in policy
    return policy.count("/") + policy.count("\\u") if has_principals else 0


def _crl_entries(footprint: Footprint, account: AccountId, state: StateReader) -> int:
    if footprint.crl_entries is not None:
        return footprint.crl_entries
    crl = CRLS.load(state, account, footprint.certificate_resource)
    return 0 if crl is None else len(crl.revocations)


def _key_rows(footprint: Footprint, account: AccountId, state: StateReader) -> list[bytes]:
    """Returns the rows of the keys that the command refers to, directly or through an alias."""
    key_ids = []
    for reference in filter(None, footprint.keys):
        if not reference.startswith(ALIAS_PREFIX):
            key_ids.append(KeyId(reference.rpartition("/")[2]))
        elif alias := load(state, Table.ALIASES, alias_row(account, reference), AliasRecord):
            key_ids.append(alias.key_id)
    return [row for key_id in key_ids if (row := state.get(Table.KEYS, key_row(key_id))) is not None]


def _target(footprint: Footprint, account: AccountId, state: StateReader) -> Holder | None:
    """The user, role or group that the command rewrites."""
    if footprint.user:
        return load_user(state, account, footprint.user)
    if footprint.role:
        return load_role(state, account, footprint.role)
    return load_group(state, account, footprint.group) if footprint.group else None


def _caller_policies(caller: Caller, state: StateReader) -> list[str]:
    identity = load_identity(state, caller.identity) if caller.identity else None
    if identity is None:
        return []
    load_owner = load_user if caller.identity.startswith(IdentityKind.USER.value) else load_role
    owner = load_owner(state, identity.account, identity.name)
    if owner is None:
        return []
    boundary = [attached_policy(state, owner.account, owner.boundary).document] if owner.boundary else []
    session = load_access_key(state, caller.access_key_id)
    terms = None if session is None else load_session_terms(state, session)
    of_session = [policy.document for policy in load_session_policies(state, owner.account, terms).policies]
    return boundary + of_session + _documents(owner, state)


def _budgeted_policies(footprint: Footprint, target: Holder | None, state: StateReader) -> list[str]:
    """Returns the stored policies that `apply` compiles to check the total cost of the target's policies."""
    has_more = target is not None and (target.attached or (isinstance(target, UserRecord) and target.groups))
    if target is None or not (footprint.adds_policies or (has_more and footprint.edits_inline_policy)):
        return []
    group = load_group(state, target.account, footprint.group) if footprint.user and footprint.group else None
    added = load_default_version(state, target.account, footprint.managed_policy)
    return [*_documents(target, state), *(_documents(group, state) if group else ()), added.document if added else ""]


def _documents(holder: Holder, state: StateReader) -> list[str]:
    """Returns the holder's identity policies, but stops reading once they total `POLICY_CHARACTERS_MAX`."""
    documents, characters = [], 0
    for policy in identity_policies_of(state, holder):
        documents.append(policy.document)
        characters += len(policy.document)
        if characters >= POLICY_CHARACTERS_MAX:
            break
    return documents


def _trust_policy(role_arn: str, state: StateReader) -> str:
    arn = Arn.parse(role_arn)
    role = load_role(state, AccountId(arn.account), arn.name) if arn else None
    return "" if role is None else role.trust_policy
