"""Describes each command that affects custody, for the officers who approve it and for `keycluster status`.

A description names every field that decides who gains what (rule C3). It leaves out the ids and secrets that a proposer
generates for each attempt. Descriptions are stored and signed, so they change only with a region version.
"""

import json
import re
from collections.abc import Callable
from hashlib import sha256
from typing import Any, Final

from keycluster.cluster import features
from keycluster.cluster.authorisation.guardrail import check_only_denies, read_new_guardrail
from keycluster.cluster.authorisation.guardrail_changes import guardrail_changes
from keycluster.cluster.crypto.recovery_key_id import recovery_key_id
from keycluster.cluster.schema.accounts.guardrail import ResetKeyPolicy, SetGuardrail, load_guardrail
from keycluster.cluster.schema.accounts.lifecycle import CloseAccount, CreateAccount, ResumeAccounts
from keycluster.cluster.schema.accounts.records import is_account, is_closed
from keycluster.cluster.schema.command_parts import Body
from keycluster.cluster.schema.declaration import handler_table
from keycluster.cluster.schema.iam.issuers import RegisterIssuer, fingerprint
from keycluster.cluster.schema.iam.organisations import AddAccountToOrganisation, RemoveAccountFromOrganisation
from keycluster.cluster.schema.iam.services import RegisterService
from keycluster.cluster.schema.keys.records import load_key
from keycluster.cluster.schema.keys.take_back import TakeBackKey
from keycluster.cluster.schema.multi_region.links import (
    AcceptRegionLink,
    ConfirmRegionLink,
    OfferRegionLink,
    UpdateRegionLink,
    load_link,
)
from keycluster.cluster.schema.multi_region.replicas import ReadmitReplica
from keycluster.cluster.schema.operation import Scope
from keycluster.cluster.schema.operations import COMMANDS
from keycluster.cluster.schema.records import StateReader
from keycluster.cluster.schema.region.access_keys import (
    CreateAccessKey,
    CreateScopedAccessKey,
    NewAccessKey,
    RecoverAccessKey,
)
from keycluster.cluster.schema.region.archive import ReleaseKeyMaterial, StopArchive
from keycluster.cluster.schema.region.backups import SetRecoveryKey
from keycluster.cluster.schema.region.clock import ConfirmTime
from keycluster.cluster.schema.region.custody import RecoverQuorum, SetQuorum, officer_labels
from keycluster.cluster.schema.region.members import AdmitMember, IssueJoinToken, RecoverRegion
from keycluster.cluster.schema.region.operators import BindOperator, ReinstatePerson
from keycluster.cluster.schema.region.public_address import SetPublicAddress
from keycluster.cluster.schema.region.quotas import load_account
from keycluster.cluster.schema.region.records import load_region, region_version
from keycluster.cluster.schema.region.restore import ConfirmRestore, NoteRollback, RestoreRegion
from keycluster.cluster.schema.replay.revocations import ReplayRevocation
from keycluster.cluster.schema.thefts.bulk_changes import PermitBulkChange
from keycluster.cluster.types import AccountId
from keycluster.cluster.wire.admin import BulkChange
from keycluster.cluster.wire.errors import KmsError

LOSSES_HEADING: Final = "\nAccess that would end, as of this request:\n"
_CHANGES_CHARACTERS_MAX: Final = 100_000
"""It leaves room for the losses. A description that is too long would make the guardrail irreplaceable."""


def describe(body: Body, state: StateReader) -> str:
    """Returns one sentence in the imperative, and for a guardrail further lines. The command needn't be valid."""
    return _DESCRIPTIONS[type(body)](body, state)


def losses_of(body: Body, version: int) -> str:
    """Returns the lines that follow the description in an approval request, if the command has any."""
    if not isinstance(body, SetGuardrail) or body.policy is None or version < features.GUARDRAIL_CHANGES.since:
        return ""
    lines = (body.losses or "INCOMPLETE: this wasn't checked. Ask for the output of --dry-run.").split("\n")
    return LOSSES_HEADING + "\n".join(f"  {line}" for line in lines)


def _quoted(value: object) -> str:
    """Quotes a caller's text, so that it can't pass for a part of the sentence around it."""
    return json.dumps(value, ensure_ascii=False)


def _access_key(body: CreateAccessKey | RecoverAccessKey, state: StateReader) -> str:
    kind = (
        "an operator's access key with the scope all, which is also"
        if body.access_key.operator
        else "an access key that is"
    )
    return f"create {kind} the root of {_account(body.access_key.account, state)}{_key_terms(body.access_key)}"


def _account(account: AccountId, state: StateReader) -> str:
    """Says whose the account is. Otherwise routine onboarding would teach officers to approve a takeover.

    It leaves out the number of keys: the description must stay the same until the approval is used.
    """
    if region_version(state) < features.ACCOUNTS.since:
        return f"account {account}"
    if not is_account(state, account):
        return f"the new account {account}"
    name = load_account(state, account).name
    return f"the existing account {account}" + (f" ({_quoted(name)})" if name else "")


def in_version_6(description: str) -> str:
    """Returns the wording of a request that was opened before `_account` said more, and may still be open."""
    return re.sub(r'(?<=the root of )the (?:new|existing) (account [0-9]{12})(?: \("[^"]*"\))?$', r"\1", description)


def _scoped_access_key(body: CreateScopedAccessKey, _: StateReader) -> str:
    text = f"create an operator's access key with the scope {body.scope} in account {body.access_key.account}"
    return text + _key_terms(body.access_key) + _scope_gains(body.scope, body.accounts_max)


def _key_terms(key: NewAccessKey) -> str:
    return (f", named {_quoted(key.name)}" if key.name else "") + (f", for {key.valid_s:,} s" if key.valid_s else "")


def _scope_gains(scope: str, accounts_max: int) -> str:
    if accounts_max:
        return f". It can create {accounts_max:,} accounts without approval, and each can use public keys"
    if scope == Scope.CUSTODY:
        return ". It can request commands that affect custody, for the officers to approve"
    return ". It can read all accounts' trails, policies and grants" if scope == Scope.AUDIT else ""


def _binding(body: BindOperator, _: StateReader) -> str:
    return (
        f"give the scope {body.scope} to everybody whose token from {_quoted(body.issuer)} for the audience "
        f"{_quoted(body.audience)} has {_quoted(body.value)} in its claim {_quoted(body.claim)}, as the binding "
        f"{_quoted(body.name)} in account {body.account}{_scope_gains(body.scope, body.accounts_max)}"
    )


def _new_account(body: CreateAccount, _: StateReader) -> str:
    text = f"create the account {_quoted(body.name)} with "
    text += f"the id {body.account}, which policies may already name" if body.is_chosen else "a random id"
    if body.role is None:
        return f"{text}, and an access key for its root"
    return f"{text}, and the administrator {_quoted(body.role.name)}, which trusts {_quoted(body.role.trust_policy)}"


def _resumption(body: ResumeAccounts, state: StateReader) -> str:
    named = (
        _account(one, state) + (", cancelling its closure" if is_closed(state, one) else "") for one in body.accounts
    )
    return f"resume {'; '.join(named)}"


def _guardrail(body: SetGuardrail, state: StateReader) -> str:
    whole = "remove the guardrail" if body.policy is None else f"replace the guardrail with {_quoted(body.policy)}"
    region = load_region(state)
    if region is None or region.version < features.GUARDRAIL_CHANGES.since:
        return whole
    try:
        if body.policy is not None:
            check_only_denies(read_new_guardrail(body.policy, region.version))
    except KmsError:
        return whole
    stored = load_guardrail(state, region)
    present = None if stored is None else stored.policy
    changes = "".join(f"\n  {line}" for line in guardrail_changes(present, body.policy))
    if not changes or len(changes) > _CHANGES_CHARACTERS_MAX:
        return whole
    return f"{'remove' if body.policy is None else 'change'} the guardrail:{changes}"


def _policy_reset(body: ResetKeyPolicy, state: StateReader) -> str:
    key = load_key(state, body.key_id)
    owner = "" if key is None else f" of {_account(key.account, state)}"
    return f"give key {_quoted(body.key_id)}{owner} the default policy, which lets its account's administrators use it"


def _recovered_access_key(body: RecoverAccessKey, state: StateReader) -> str:
    others = "deactivate all access keys with the scope all or daily, and " if body.deactivates_others else ""
    return others + _access_key(body, state)


def _recovery_key(body: SetRecoveryKey, _: StateReader) -> str:
    new = recovery_key_id(body.public_key)
    old = f" instead of {recovery_key_id(body.replaces)}" if body.replaces else ""
    return f"encrypt backups to recovery key {new}{old}. The custodians' shares must name the new key"


def _quorum(body: SetQuorum | RecoverQuorum, _: StateReader) -> str:
    quorum = body.quorum
    if not quorum.threshold:
        return "turn the quorum off"
    return f"require approval within {quorum.valid_s} s by {quorum.threshold} of {', '.join(officer_labels(quorum))}"


def _link(region: str, state: StateReader) -> str:
    link = load_link(state, region)
    peer = "" if link is None or link.peer is None else f" (id {link.peer.region_id})"
    return f"region {_quoted(region)}{peer}, for the accounts {_quoted(() if link is None else link.accounts)}"


def _link_acceptance(body: AcceptRegionLink, state: StateReader) -> str:
    text = f"accept the offer with the fingerprint {_quoted(body.fingerprint)} of {_link(body.peer_region, state)}"
    return f"{text}, at the addresses {_quoted(body.addresses)}" if body.addresses else text


def _link_confirmation(body: ConfirmRegionLink, state: StateReader) -> str:
    text = f"resume the link to {_link(body.peer_region, state)}"
    return f"{text}, even before the restore is confirmed" if body.before_applications else text


def _link_update(body: UpdateRegionLink, state: StateReader) -> str:
    addresses = "" if body.addresses is None else f", and use the addresses {_quoted(body.addresses)}"
    return (
        f"add the accounts {_quoted(body.add_accounts)} and remove {_quoted(body.remove_accounts)}{addresses} "
        f"in the link to {_link(body.peer_region, state)}"
    )


def _issuer(body: RegisterIssuer, _: StateReader) -> str:
    text = f"accept identity tokens of {_quoted(body.url)} for the audiences {_quoted(body.audiences)}"
    text += f", if signed by a key with the SHA-256 {_quoted(sorted(map(fingerprint, body.keys)))}"
    if (discovery := body.discovery) is None:
        return text
    authorities = f"the CAs {_quoted(discovery.ca_fingerprints)}" if discovery.ca_certificates else "the system's CAs"
    return (
        f"{text}, or by later keys from {_quoted(discovery.document_url)} and the hosts "
        f"{_quoted(discovery.allowed_hosts)}, which {authorities} verify"
    )


def _public_address(body: SetPublicAddress, _: StateReader) -> str:
    text = f"send clients to {_quoted(body.url)}"
    if body.ca_certificates:
        return (
            f"{text}, and have them trust the CAs with the SHA-256 {sha256(body.ca_certificates.encode()).hexdigest()}"
        )
    return f"{text}, and have them trust their system's CAs" if body.uses_system_cas else text


def _take_back(body: TakeBackKey, _: StateReader) -> str:
    text = (
        f"add {len(body.materials)} of the caller's key materials to key {_quoted(body.key_id)} of account "
        f"{body.account}. The region can't verify that they come from a backup"
    )
    if body.only_materials:
        return text
    policy = "the default policy" if body.policy is None else f"the policy {_quoted(body.policy)}"
    return (
        f"{text}. If the key is missing, create it with the spec {_quoted(body.spec)}, the tags {_quoted(body.tags)} "
        f"and {policy}, whose principals have the ids {_quoted(body.policy_names)}"
    )


def _bulk_change(body: PermitBulkChange, _: StateReader) -> str:
    where = f"the accounts {_quoted(body.accounts)}" if body.accounts else "all accounts"
    if body.change == BulkChange.REPLACE_ROOTS:
        return f"create a new access key for each root that the lock-out has left without one, in {where}"
    if body.change == BulkChange.ENABLE_MATERIAL:
        return f"enable the material that operators have disabled in {where}. The thief's ciphertexts decrypt again"
    recent = "also" if body.includes_recently_used else "but not"
    return f"disable exposed key material in {where}, {recent} if it was used lately. Its data can't be decrypted"


_TABLE: Final[dict[type[Body], Callable[[Any, StateReader], str]]] = {
    CreateAccessKey: _access_key,
    RecoverAccessKey: _recovered_access_key,
    CreateScopedAccessKey: _scoped_access_key,
    BindOperator: _binding,
    ReinstatePerson: lambda body, _: (
        f"let the revoked subject {_quoted(body.subject)} of {_quoted(body.issuer)} sign on"
    ),
    CreateAccount: _new_account,
    ResumeAccounts: _resumption,
    CloseAccount: lambda body, state: (
        f"close {_account(body.account, state)}, and destroy all of its keys in {body.window_days} days"
    ),
    SetGuardrail: _guardrail,
    ResetKeyPolicy: _policy_reset,
    IssueJoinToken: lambda body, _: (
        f"issue a join token for a {body.role} in AZ {_quoted(body.az)}. Its holder gets all of the region's keys"
    ),
    AdmitMember: lambda body, _: (
        f"admit node {body.member.node} at {_quoted(body.member.peer_address)}, and give it the domain keys"
    ),
    SetRecoveryKey: _recovery_key,
    ReleaseKeyMaterial: lambda *_: "encrypt with key material that the archive doesn't have",
    StopArchive: lambda *_: "end the archive",
    TakeBackKey: _take_back,
    OfferRegionLink: lambda body, _: (
        f"offer a link to region {_quoted(body.peer_region)} for the accounts {_quoted(body.accounts)}"
    ),
    AcceptRegionLink: _link_acceptance,
    UpdateRegionLink: _link_update,
    ConfirmRegionLink: _link_confirmation,
    ReadmitReplica: lambda body, state: (
        f"send the material of key {_quoted(body.key_id)} over the link to {_link(body.replica_region, state)}"
    ),
    RegisterIssuer: _issuer,
    RegisterService: lambda body, _: f"let account {body.account} act as the service {_quoted(body.name)}",
    AddAccountToOrganisation: lambda body, _: (
        f"put account {body.account} into organisation {_quoted(body.organisation_id)}, at path {_quoted(body.path)}"
    ),
    RemoveAccountFromOrganisation: lambda body, _: f"take account {body.account} out of its organisation",
    SetPublicAddress: _public_address,
    ConfirmTime: lambda *_: "confirm the region's time, and destroy the keys and imported material that are due by it",
    ConfirmRestore: lambda *_: "confirm the restore, so that all older access keys work again",
    ReplayRevocation: lambda body, _: f"replay {body.kind} on {_quoted(body.target)}",
    RestoreRegion: lambda body, _: f"restore the region on node {body.member.node}",
    NoteRollback: lambda body, _: f"continue from disks that were rolled back to entry {body.after}",
    RecoverRegion: lambda body, _: f"continue with node {body.node} alone",
    PermitBulkChange: _bulk_change,
    SetQuorum: _quorum,
    RecoverQuorum: _quorum,
}
_DESCRIPTIONS: Final = handler_table([body for body, declared in COMMANDS.items() if declared.custody], _TABLE)
