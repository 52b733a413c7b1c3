"""Estimates the cost that a command imposes on other accounts: time in `apply`, and space on every disk.

A write rewrites the whole row of its key, user or role. A row can be 180 kB, which takes each node about 5 ms. `apply`
also evaluates, and may have to compile, the policies that authorize the write. Commands are applied serially, so an
account's share of the commands in flight is measured by this work and not only by their number.

The estimate compiles nothing and assumes that no policy is cached, because the nodes' caches differ.
"""

from dataclasses import dataclass
from typing import Final

from keycluster.cluster.authorisation.principal_policies import load_session_policies
from keycluster.cluster.schema import iam_commands
from keycluster.cluster.schema.commands import Caller, Command, CommandMalformed, decode_command
from keycluster.cluster.schema.groups import load_group
from keycluster.cluster.schema.identities import (
    IdentityKind,
    load_identity,
    load_role,
    load_user,
)
from keycluster.cluster.schema.issuers import provider_row, provider_url
from keycluster.cluster.schema.limits import ALIAS_PREFIX
from keycluster.cluster.schema.managed_policies import attached_policy, load_default_version, policy_row
from keycluster.cluster.schema.records import (
    AliasRecord,
    KeyRecord,
    StateReader,
    Table,
    alias_row,
    decode_record,
    encode_record,
    key_row,
    load,
    load_access_key,
)
from keycluster.cluster.schema.sessions import load_session_terms
from keycluster.cluster.state_machine.apply import OPERATORS_COMMANDS
from keycluster.cluster.state_machine.iam_targets import Holder
from keycluster.cluster.state_machine.policy_holders import identity_policies_of
from keycluster.cluster.types import AccountId, KeyId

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
POLICY_CHARACTERS_MAX: Final = 262_144
"""Limits the policies of one principal that the estimate reads. The step budget stops `apply` at about this much."""

_ADDING_POLICIES: Final = (
    iam_commands.AttachUserPolicy,
    iam_commands.AttachRolePolicy,
    iam_commands.AttachGroupPolicy,
    iam_commands.AddUserToGroup,
    iam_commands.PutGroupPolicy,
)


@dataclass(frozen=True, slots=True)
class CommandCost:
    units: int
    """The cost, as a multiple of an ordinary command's."""
    grows: bool
    """Whether the command increases the size of the region's state."""
    operators: bool = False
    """Whether only operators may issue the command. If so, it doesn't wait behind its account's other commands."""


SMALLEST: Final = CommandCost(units=1, grows=False)


def cost_of(command: bytes, state: StateReader) -> CommandCost:
    """Estimates the cost of an encoded command from this node's applied state."""
    try:
        decoded = decode_command(command)
    except CommandMalformed:
        return SMALLEST  # `apply` rejects it.
    body = decoded.body
    keys, target = _key_rows(decoded, state), _target(decoded, state)
    written = max(len(command), sum(map(len, keys)), 0 if target is None else len(encode_record(target)))
    written = max(written, len(_provider_row(decoded, state)))
    if arn := getattr(body, "policy_arn", ""):
        written = max(written, len(state.get(Table.MANAGED_POLICIES, policy_row(decoded.caller.account, arn)) or b""))
    new = "".join(getattr(body, field, None) or "" for field in ("policy", "trust_policy", "document"))
    policies = [
        new,
        *(decode_record(row, KeyRecord).policy or "" for row in keys),
        *_caller_policies(decoded.caller, state),
        *_budgeted_policies(decoded, target, state),
        _trust_policy(getattr(body, "role_arn", ""), state),
    ]
    return CommandCost(
        units=1 + written // UNIT_BYTES + _policy_units("".join(policies)) + _names_in(new) // UNIT_NAMES,
        grows=body.grows,
        operators=type(body) in OPERATORS_COMMANDS,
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


def _key_rows(command: Command, state: StateReader) -> list[bytes]:
    """Returns the rows of the keys that the command refers to, directly or through an alias."""
    key_ids = []
    for reference in filter(None, (getattr(command.body, "key", ""), getattr(command.body, "alias", ""))):
        if not reference.startswith(ALIAS_PREFIX):
            key_ids.append(KeyId(reference.rpartition("/")[2]))
        elif alias := load(state, Table.ALIASES, alias_row(command.caller.account, reference), AliasRecord):
            key_ids.append(alias.key_id)
    return [row for key_id in key_ids if (row := state.get(Table.KEYS, key_row(key_id))) is not None]


def _provider_row(command: Command, state: StateReader) -> bytes:
    """Returns the row of the OpenID Connect provider that the command rewrites, if any."""
    url = provider_url(getattr(command.body, "provider", ""))
    return (url and state.get(Table.OIDC_PROVIDERS, provider_row(command.caller.account, url))) or b""


def _target(command: Command, state: StateReader) -> Holder | None:
    """The user, role or group that the command rewrites."""
    for field, load_holder in (("user", load_user), ("role", load_role), ("group", load_group)):
        if isinstance(name := getattr(command.body, field, None), str):
            return load_holder(state, command.caller.account, name)
    return None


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


def _budgeted_policies(command: Command, target: Holder | None, state: StateReader) -> list[str]:
    """Returns the stored policies that `apply` compiles to check the total cost of the target's policies."""
    body, account = command.body, command.caller.account
    has_more = target is not None and (target.attached or getattr(target, "groups", ()))
    if target is None or not (isinstance(body, _ADDING_POLICIES) or (has_more and hasattr(body, "policy_name"))):
        return []
    group = load_group(state, account, body.group) if isinstance(body, iam_commands.AddUserToGroup) else None
    added = load_default_version(state, account, getattr(body, "policy_arn", ""))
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
    parts = role_arn.split(":", 5)
    role = load_role(state, AccountId(parts[4]), parts[5].rpartition("/")[2]) if len(parts) == 6 else None
    return "" if role is None else role.trust_policy
