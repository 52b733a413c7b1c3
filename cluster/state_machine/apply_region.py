"""Applies the commands on the region itself: its creation, members, access keys and time.

A member's role follows Raft's membership entries, which decide whether a node is a voter or a learner, and when it has
left (`apply_membership`).

If a response has to contain a secret, the outcome is the stored record, in which the secret is sealed. The node that
responds to the caller unseals it. A retry with the same request id therefore returns the same secret, at any node.
"""

import re
from hashlib import sha256
from typing import Final

from msgspec.structs import replace

from keycluster.cluster.authorisation.resolve import ACCOUNT_PATTERN
from keycluster.cluster.authorisation.scopes import Scope
from keycluster.cluster.invariant import InvariantBroken
from keycluster.cluster.membership import placement_allows, wanted_voters
from keycluster.cluster.raft.messages import Membership
from keycluster.cluster.schema import commands, sessions
from keycluster.cluster.schema.commands import TOKEN_ID_BYTES
from keycluster.cluster.schema.records import (
    ONLY_ROW,
    SCAN_ROWS,
    AccessKeyRecord,
    AuthorityRecord,
    ForgottenRecord,
    GenerationRecord,
    GenerationState,
    JoinTokenRecord,
    MemberRecord,
    MemberRole,
    MemberState,
    RegionRecord,
    StateWriter,
    Table,
    WrapRecord,
    access_key_row,
    authority_row,
    decode_record,
    delete_rows,
    generation_row,
    load_access_key,
    load_clock,
    load_join_token,
    load_member,
    load_members,
    load_region,
    member_row,
    store,
    wrap_row,
)
from keycluster.cluster.schema.rotation import Renewal, change_rotation, load_generations
from keycluster.cluster.state_machine import quotas, row_charges, session_rows
from keycluster.cluster.state_machine.apply_identities import drop_access_key
from keycluster.cluster.state_machine.apply_links import hold_links
from keycluster.cluster.state_machine.apply_spools import note_removal
from keycluster.cluster.state_machine.timekeeping import confirmed
from keycluster.cluster.state_machine.transition import DOMAIN_KEY_CHANGED, Transition
from keycluster.cluster.types import SECOND, ClusterTime, NodeId
from keycluster.cluster.versions import KNOWN
from keycluster.cluster.wire import admin
from keycluster.cluster.wire.errors import (
    AccessDeniedException,
    AlreadyExistsException,
    ConflictException,
    KMSInternalException,
    NotFoundException,
    ValidationException,
)

JOIN_TOKEN_NS = 3600 * SECOND
PUBLIC_KEY_BYTES_MAX = 1024
HYBRID_KEY_BYTES = 1216
CERTIFICATE_BYTES_MAX = 8192
CERTIFICATES_MAX = 8
SEALED_BYTES_MAX = 16_384
WRAPPED_BYTES_MAX = 1024
WRAPS_MAX = 64
WITHOUT_WRAPS: Final = 2  # From this version on, no domain key in the state is wrapped with X25519 alone.
WITH_REGION_ID: Final = 3
REGION_ID_BYTES: Final = 16
ADDRESS_CHARACTERS_MAX = 320
PRINCIPAL_CHARACTERS_MAX = 2048

NAME_PATTERN: Final = re.compile(r"[a-zA-Z0-9_.-]{1,64}", re.ASCII)
ACCESS_KEY_ID_PATTERN: Final = re.compile(r"[A-Za-z0-9_]{16,128}", re.ASCII)
REGION_PATTERN: Final = re.compile(r"[a-z0-9-]{1,32}", re.ASCII)


def found_region(state: StateWriter, now: ClusterTime, body: commands.FoundRegion) -> None:
    """Applies the first command of a region's log. `apply.py` has checked that no region exists yet."""
    _check(REGION_PATTERN.fullmatch(body.region) is not None, "region")
    _check(1 <= body.generation < 2**32, "generation")
    check_first(body.member, body.access_key)
    for authority in body.authorities:
        _check(NAME_PATTERN.fullmatch(authority.name) is not None, "authority")
        _check(len(authority.certificate) <= CERTIFICATE_BYTES_MAX, "authority's certificate")
        _check(len(authority.private_key_sealed) <= SEALED_BYTES_MAX, "authority's private key")
    operators = int(body.access_key.operator)
    store(state, Table.REGION, ONLY_ROW, RegionRecord(body.region, now, body.generation, operators=operators))
    generation = GenerationRecord(body.generation, now, GenerationState.ACTIVE)
    store(state, Table.GENERATIONS, generation_row(body.generation), generation)
    for authority in body.authorities:
        store(state, Table.AUTHORITIES, authority_row(authority.name), authority)
    store_first(state, now, body.member, body.access_key)


def check_first(member: commands.NewMember, access_key: commands.NewAccessKey) -> None:
    """Validates the first member and the first operator's access key of a region. Raises ValidationException."""
    _check_member(member)
    _check_access_key(access_key)


def store_first(
    state: StateWriter, now: ClusterTime, member: commands.NewMember, access_key: commands.NewAccessKey
) -> None:
    _store_member(state, now, member, MemberState.ACTIVE, MemberRole.VOTER)
    _store_access_key(state, now, access_key)


def issue_join_token(transition: Transition, body: commands.IssueJoinToken) -> JoinTokenRecord:
    _check(len(body.token_id) == TOKEN_ID_BYTES, "token id")
    _check(len(body.secret_sealed) <= SEALED_BYTES_MAX, "token secret")
    _check(NAME_PATTERN.fullmatch(body.az) is not None, "AZ")
    transition.check_generation(body.secret_sealed)
    if load_join_token(transition.state, body.token_id) is not None:
        raise AlreadyExistsException("The command's join token id is taken")
    _drop_expired_tokens(transition)
    expires = ClusterTime(transition.now + JOIN_TOKEN_NS)
    token = JoinTokenRecord(body.token_id, body.secret_sealed, body.role, body.az, expires)
    store(transition.state, Table.JOIN_TOKENS, body.token_id, token)
    return token


def revoke_join_token(transition: Transition, body: commands.RevokeJoinToken) -> None:
    _check(len(body.token_id) == TOKEN_ID_BYTES, "token id")
    token = load_join_token(transition.state, body.token_id)
    if token is None:
        raise NotFoundException("The join token is unknown, revoked or expired")
    if token.used_by is not None:
        raise ConflictException(f"Node {token.used_by} has joined with this token: remove the node instead")
    transition.state.delete(Table.JOIN_TOKENS, body.token_id)


def admit_member(transition: Transition, body: commands.AdmitMember) -> MemberRecord:
    """Consumes the join token and stores the new member. The leader then adds the node to Raft's membership.

    A retry for the same node with the same keys gets the same response.
    """
    _check_member(body.member)
    state, new = transition.state, body.member
    token = load_join_token(state, body.token_id)
    member = load_member(state, new.node)
    if token is not None and member is not None and token.used_by == new.node and _is_same_node(member, new):
        return member
    if token is None or token.used_by is not None or token.expires <= transition.now:
        raise AccessDeniedException("The join token is unknown, used or expired")
    if (token.role, token.az) != (new.wanted, new.az):
        raise AccessDeniedException("The join token is for another role or AZ")
    if member is not None:
        raise AlreadyExistsException(f"A node {new.node} is or was a member: an id is never given again")
    if body.reads < transition.version:  # The node that received the request hadn't applied the new version yet.
        raise KMSInternalException("The region's version has just risen: try again")
    if new.wanted is MemberRole.VOTER:
        _check_placement(transition, {new.node: new.az})
    store(state, Table.JOIN_TOKENS, body.token_id, replace(token, used_by=new.node))
    if transition.version >= WITHOUT_WRAPS:
        new = replace(new, wraps=())
    return _store_member(state, transition.now, new, MemberState.JOINING, None)


def begin_remove_member(transition: Transition, body: commands.BeginRemoveMember) -> admin.RemoveNodeResponse:
    """Starts a member's removal. A node may also be reported as stolen after it has been removed."""
    member = load_member(transition.state, body.node)
    if member is not None and body.stolen:
        member = replace(member, is_stolen=True)
        _put_member(transition.state, member)
        delete_rows(transition.state, Table.JOIN_TOKENS)  # The stolen node can unseal their secrets.
        if member.state is MemberState.REMOVED:
            _shut_out(transition.state, member)
            return admin.RemoveNodeResponse()
    if member is None or member.state is MemberState.REMOVED:
        raise NotFoundException(f"There is no node {body.node}")
    if member.state is MemberState.REMOVING:
        return admin.RemoveNodeResponse()
    if member.wanted is MemberRole.VOTER:
        _check_placement(transition, {body.node: None})
    if member.role is None:
        # The node is in no applied membership. If one that contains it is in flight, the leader removes it again.
        _remove(transition.state, member)
    else:
        _put_member(transition.state, replace(member, state=MemberState.REMOVING))
    return admin.RemoveNodeResponse()


def update_member_addresses(transition: Transition, body: commands.UpdateMemberAddresses) -> None:
    _check_addresses(body)
    member = load_member(transition.state, body.node)
    if member is None or member.state is MemberState.REMOVED:
        raise NotFoundException(f"There is no node {body.node}")
    updated = replace(
        member,
        peer_address=body.peer_address,
        native_address=body.native_address,
        aws_address=body.aws_address,
    )
    _put_member(transition.state, updated)


def register_hybrid_key(transition: Transition, body: commands.RegisterHybridKey) -> None:
    _check(len(body.public_key) == HYBRID_KEY_BYTES, "hybrid key")
    # Once registered, the member is assumed to hold every generation.
    if body.generation != transition.region.generation:
        raise KMSInternalException(DOMAIN_KEY_CHANGED)
    member = load_member(transition.state, body.node)
    if member is None or member.state is MemberState.REMOVED:
        raise NotFoundException(f"There is no node {body.node}")
    _put_member(transition.state, replace(member, hybrid_key=body.public_key))


def recover_region(transition: Transition, body: commands.RecoverRegion) -> None:
    """Removes all members but the survivor. The membership entry that follows makes it the only voter."""
    state = transition.state
    survivor = load_member(state, body.node)
    if survivor is None or survivor.state is MemberState.REMOVED:
        raise NotFoundException(f"There is no node {body.node}")
    for member in list(load_members(state)):
        if member.state is not MemberState.REMOVED and member.node != body.node:
            forgotten = ForgottenRecord(
                member.node, member.identity_key, member.peer_address, survivor=body.node, since=transition.now
            )
            store(state, Table.FORGOTTEN, member_row(member.node), forgotten)
            _remove(state, member)
    _put_member(state, replace(survivor, wanted=MemberRole.VOTER, state=MemberState.ACTIVE))
    hold_links(state)


def create_access_key(
    transition: Transition, body: commands.CreateAccessKey | commands.RecoverAccessKey
) -> AccessKeyRecord:
    _check_access_key(body.access_key)
    transition.check_generation(body.access_key.secret_sealed)
    if load_access_key(transition.state, body.access_key.access_key_id) is not None:
        raise AlreadyExistsException("The command's access key id is taken")
    if body.access_key.operator:
        _count_operators(transition, 1)
    return _store_access_key(transition.state, transition.now, body.access_key)


def create_scoped_access_key(transition: Transition, body: commands.CreateScopedAccessKey) -> AccessKeyRecord:
    _check(body.scope in (Scope.READ, Scope.BACKUP) and not body.access_key.operator, "scope")
    scoped = replace(create_access_key(transition, commands.CreateAccessKey(body.access_key)), scope=body.scope)
    store(transition.state, Table.ACCESS_KEYS, access_key_row(scoped.access_key_id), scoped)
    return scoped


def recover_access_key(transition: Transition, body: commands.RecoverAccessKey) -> None:
    create_access_key(transition, body)


def deactivate_access_key(
    transition: Transition, body: commands.DeactivateAccessKey
) -> admin.DeactivateAccessKeyResponse:
    """Deactivates an access key permanently. Its version is incremented, so that commands in flight are rejected.

    The access key of a user or session is deleted instead, because IAM could reactivate it.

    The last active operator's key can't be deactivated. Only `apply` can check that: two operators may deactivate each
    other's key concurrently, and each would see the other's as still active.
    """
    access_key = load_access_key(transition.state, body.access_key_id)
    if access_key is None:
        raise NotFoundException(f"There is no access key {body.access_key_id}")
    if access_key.expires:
        session_rows.revoke_session(transition, access_key)
    elif access_key.identity:
        drop_access_key(transition, access_key)
    elif access_key.active:
        if access_key.operator:
            if transition.region.operators <= 1:
                raise ConflictException("The last active access key of an operator can't be deactivated")
            _count_operators(transition, -1)
        inactive = replace(access_key, active=False, version=access_key.version + 1)
        store(transition.state, Table.ACCESS_KEYS, access_key_row(body.access_key_id), inactive)
        session_rows.revoke_source(transition, body.access_key_id)
    return admin.DeactivateAccessKeyResponse()


def _count_operators(transition: Transition, change: int) -> None:
    region = transition.region
    store(transition.state, Table.REGION, ONLY_ROW, replace(region, operators=region.operators + change))


def set_account_quota(transition: Transition, body: commands.SetAccountQuota) -> admin.AccountQuota:
    _check(ACCOUNT_PATTERN.fullmatch(body.account) is not None, "account")
    for most in (body.keys_max, body.aliases_max, body.bytes_max):
        _check(most is None or 0 <= most < 2**53, "quota")
    return quotas.as_response(body.account, quotas.set_quota(transition.state, body))


def count_keys(transition: Transition, body: commands.CountKeys) -> None:
    quotas.count_keys(transition.state, transition.region)
    row_charges.survey(transition.state, transition.region)


def confirm_time(transition: Transition, body: commands.ConfirmTime) -> admin.ConfirmTimeResponse:
    if transition.region.held_before:  # This could destroy keys whose deletion was cancelled after the backup.
        raise ConflictException("The region was restored: first confirm that (keycluster confirm-restore)")
    store(transition.state, Table.CLOCK, ONLY_ROW, confirmed(transition.clock))
    return admin.ConfirmTimeResponse()


def raise_version(state: StateWriter, version: int) -> None:
    """Raises the region's version to `version`, starting with this entry.

    Release 0.1.0 stored the domain keys wrapped to each member. Nothing reads those rows, and every copy of a disk
    would contain them, so version 2 deletes them. Members that 0.1.0 removed still have the domain key, so a new one is
    due.

    Nodes report key usage from this entry on. The entry has no timestamp, but the previous one is only seconds old.
    """
    region, clock = load_region(state), load_clock(state)
    if region is None or not region.version < version <= KNOWN.newest:
        raise InvariantBroken(f"this release knows {KNOWN}, and the region's rises to {version}: install a newer one")
    if any(region.version < since <= version for since in (sessions.SINCE, sessions.TOKENS_INDEXED_SINCE)):
        session_rows.begin_migration(state)
    uses_since = region.uses_since or (ClusterTime(0) if clock is None else clock.time)
    if region.version < WITH_REGION_ID <= version:
        region = replace(region, region_id=_new_region_id(state, region))
    store(state, Table.REGION, ONLY_ROW, replace(region, version=version, uses_since=uses_since))
    if region.version < WITHOUT_WRAPS:
        delete_rows(state, Table.WRAPS)
        if any(member.state is MemberState.REMOVED for member in load_members(state)):
            change_rotation(state, generation_due=True)


def _new_region_id(state: StateWriter, region: RegionRecord) -> str:
    """Derives a region id from the CAs' randomly generated keys, because `apply` can't generate random bytes."""
    digest = sha256(b"keycluster/region-id/1" + region.founded.to_bytes(8, "big"))
    for _, row in state.scan(Table.AUTHORITIES, limit=SCAN_ROWS):
        digest.update(decode_record(row, AuthorityRecord).certificate)
    return digest.digest()[:REGION_ID_BYTES].hex()


def apply_membership(state: StateWriter, membership: Membership) -> None:
    """Sets each member's role from Raft's newest applied membership. Members that have left it become REMOVED."""
    for member in list(load_members(state)):
        if member.state is MemberState.REMOVED:
            continue
        role = _role(member.node, membership)
        if role is None and member.role is not None:
            _remove(state, member)
        elif role is not member.role:
            entered = member.state is MemberState.JOINING
            _put_member(state, replace(member, role=role, state=MemberState.ACTIVE if entered else member.state))


def _is_same_node(member: MemberRecord, new: commands.NewMember) -> bool:
    return (member.identity_key, member.wrap_key) == (new.identity_key, new.wrap_key)


def _drop_expired_tokens(transition: Transition) -> None:
    """Deletes expired join tokens.

    A used token is kept until it expires, because the node that it admitted may have lost the response and retry.
    """
    for row, token in transition.state.scan(Table.JOIN_TOKENS, limit=SCAN_ROWS):
        if decode_record(token, JoinTokenRecord).expires <= transition.now:
            transition.state.delete(Table.JOIN_TOKENS, row)


def _role(node: NodeId, membership: Membership) -> MemberRole | None:
    if membership.is_voter(node):
        return MemberRole.VOTER
    return MemberRole.LEARNER if membership.is_learner(node) else None


def _remove(state: StateWriter, member: MemberRecord) -> None:
    """Erases the node's keys and the domain keys wrapped to it. The row stays, so that its id is never reused."""
    removed = replace(
        member,
        identity_key=b"",
        wrap_key=b"",
        certificates=(),
        state=MemberState.REMOVED,
        role=None,
        hybrid_key=b"",
    )
    _put_member(state, removed)
    note_removal(state, member)
    _shut_out(state, member)
    for generation in load_generations(state):
        wrap = wrap_row(generation.number, member.node)
        if state.get(Table.WRAPS, wrap) is not None:
            state.delete(Table.WRAPS, wrap)


def _shut_out(state: StateWriter, member: MemberRecord) -> None:
    """Schedules a new domain key that the removed member never had, and new CA keys too if it was stolen."""
    change_rotation(state, generation_due=True)
    if member.is_stolen:
        change_rotation(state, renewal_due=Renewal.REPLACE)


def _store_member(
    state: StateWriter, now: ClusterTime, new: commands.NewMember, phase: MemberState, role: MemberRole | None
) -> MemberRecord:
    member = MemberRecord(
        node=new.node,
        az=new.az,
        wanted=new.wanted,
        identity_key=new.identity_key,
        wrap_key=new.wrap_key,
        certificates=new.certificates,
        peer_address=new.peer_address,
        native_address=new.native_address,
        aws_address=new.aws_address,
        state=phase,
        role=role,
        admitted=now,
    )
    _put_member(state, member)
    for generation, wrapped in new.wraps:
        store(state, Table.WRAPS, wrap_row(generation, new.node), WrapRecord(generation, new.node, wrapped))
    return member


def _put_member(state: StateWriter, member: MemberRecord) -> None:
    store(state, Table.MEMBERS, member_row(member.node), member)


def _store_access_key(state: StateWriter, now: ClusterTime, new: commands.NewAccessKey) -> AccessKeyRecord:
    access_key = AccessKeyRecord(
        access_key_id=new.access_key_id,
        account=new.account,
        principal=new.principal,
        secret_sealed=new.secret_sealed,
        version=1,
        operator=new.operator,
        active=True,
        created=now,
    )
    store(state, Table.ACCESS_KEYS, access_key_row(new.access_key_id), access_key)
    return access_key


def _check_placement(transition: Transition, change: dict[NodeId, str | None]) -> None:
    if not placement_allows(wanted_voters(load_members(transition.state)), change):
        raise ConflictException(
            "With voters in three or more AZs none may hold a majority of them, and the last voter can't be removed: "
            "first add voters in other AZs"
        )


def _check_member(new: commands.NewMember) -> None:
    _check(NAME_PATTERN.fullmatch(new.node) is not None, "node id")
    _check(NAME_PATTERN.fullmatch(new.az) is not None, "AZ")
    _check(1 <= len(new.identity_key) <= PUBLIC_KEY_BYTES_MAX, "identity key")
    _check(1 <= len(new.wrap_key) <= PUBLIC_KEY_BYTES_MAX, "wrap key")
    _check(len(new.certificates) <= CERTIFICATES_MAX, "certificates")
    _check(all(len(certificate) <= CERTIFICATE_BYTES_MAX for certificate in new.certificates), "certificate")
    _check(len(new.wraps) <= WRAPS_MAX, "wraps")
    for generation, wrapped in new.wraps:
        _check(1 <= generation < 2**32 and len(wrapped) <= WRAPPED_BYTES_MAX, "wrap")
    _check_addresses(new)


def _check_addresses(of: commands.NewMember | commands.UpdateMemberAddresses) -> None:
    for address in (of.peer_address, of.native_address, of.aws_address):
        _check(len(address) <= ADDRESS_CHARACTERS_MAX, "address")


def _check_access_key(new: commands.NewAccessKey) -> None:
    _check(ACCESS_KEY_ID_PATTERN.fullmatch(new.access_key_id) is not None, "access key id")
    _check(ACCOUNT_PATTERN.fullmatch(new.account) is not None, "account")
    _check(1 <= len(new.principal) <= PRINCIPAL_CHARACTERS_MAX, "principal")
    _check(len(new.secret_sealed) <= SEALED_BYTES_MAX, "access key's secret")


def _check(holds: bool, what: str) -> None:
    if not holds:
        raise ValidationException(f"The command's {what} is malformed")
