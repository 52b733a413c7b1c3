"""The procedures (ceremonies) that create and renew the nodes of an HSM cluster.

They run on the node's machine, and need the CA's key from the tenant directory.

All nodes share a masking key. The first node generates the masking key. A later node's token generates a single-use
transport key pair, which exists only in memory. The officer signs the transport public key with the CA, and an existing
node wraps the masking key under that public key.

An interrupted ceremony resumes when it is run again. A node counts as joined only once its token has the masking key.
"""

from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager, closing, contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from typing import Final

import msgspec
import trio

from keycluster.cluster.environment import Environment, FolderInUse
from keycluster.cluster.types import NodeId
from keycluster.cluster.wire.hsm import KMS_USER, Content, HsmRefusal, Spread
from keycluster.cluster.wire.hsm_facts import Fact, FactKind, MemberFact, UserFact
from keycluster.cluster.wire.hsm_officer import ChangeMember, Facts, ReadFacts, WrapMaskingKey
from keycluster.node.common.hsm_protocol.facts import RecordSigner, content_of, supersedes
from keycluster.node.common.hsm_protocol.link_client import HsmMember
from keycluster.node.common.identity.pki import new_private_key, public_key_of_private
from keycluster.node.common.seals.sealing import SEALED_NAME, Seal
from keycluster.node.common.seals.source import new_seal, open_seal
from keycluster.node.common.settings.addresses import split_address
from keycluster.node.hsm.config import HsmConfig
from keycluster.node.hsm.passwords import Passwords
from keycluster.node.hsm.state.record_store import StoreUpdate
from keycluster.node.hsm.state.replicated_state import ReplicatedState
from keycluster.node.hsm.state.secrets import (
    LOCK_NAME,
    HsmSecrets,
    TokenPins,
    new_secrets,
    open_hsm_secrets,
    open_records,
    write_hsm_secrets,
)
from keycluster.node.hsm.tenant import Tenant, certify
from keycluster.node.hsm.token.interface import Token, TokenError
from keycluster.node.hsm.tokens import explained, open_token, prepare_token, with_pins
from keycluster.officer.client import Officer, OfficerFailed, custody_records, read_status

WRAP_S_MAX: Final = 120.0
"""Timeout for an existing member to wrap the masking key, long enough for a slow PKCS #11 module."""


async def found_cluster(
    config: HsmConfig, tenant: Tenant, *, password: str, environment: Environment, pins: TokenPins | None = None
) -> HsmMember:
    """Creates an HSM cluster's first node, and the user `kmsuser` with `password`.

    The call can be repeated until the officer has recorded the node as a member. Pass `pins` if the officer has already
    initialised the PKCS #11 token. Raises `OfficerFailed`, `SealError` or `TokenError`.
    """
    if tenant.rotations:
        raise OfficerFailed("the tenant directory has a cluster already: `keycluster hsm join` adds a member")
    with locked(config, environment):
        seal, secrets = await environment.disk.run(partial(begin_member, config, tenant, environment))
        secrets = await prepare_member_token(config, seal, secrets, pins, environment)
        async with member_parts(config, secrets, environment) as (token, sharing):
            await token.make_masking_key()
            await sharing.learn([member_record(config, secrets, tenant, b"", version=1)])
            hashed = await Passwords(environment.entropy, environment.helpers).hash(password)
            await sharing.say(FactKind.USER, KMS_USER.encode(), msgspec.msgpack.encode(UserFact(hashed, epoch=1)))
        await environment.disk.run(partial(finish_member, config, seal, secrets, environment))
    return as_member(config, secrets)


async def join_cluster(
    config: HsmConfig, officer: Officer, *, environment: Environment, pins: TokenPins | None = None
) -> HsmMember:
    """Adds the HSM node that `config` describes to a running cluster.

    If the node has already joined, only its membership record is updated, for example with a new address.

    Raises `OfficerFailed`, `SealError`, `TokenError` or `LinkLost`.
    """
    await _check_no_attempt_can_begin(officer)
    with locked(config, environment):
        seal, secrets = await environment.disk.run(partial(begin_member, config, officer.tenant, environment))
        namesake = await officer.unlisted_member(config.node)
        if namesake is not None and namesake.identity_key != public_key_of_private(secrets.private_key):
            raise OfficerFailed(
                f"a member that a rotation has left out is called {config.node}: use its data directory, or choose "
                "another name and data directory"
            )
        async with officer.any_link(besides=config.node) as link:
            known = (await link.ask(ReadFacts(2**63 - 1), Facts)).members
            version = _next_version(config, secrets, known)
            try:
                if secrets.is_joined:
                    record = member_record(config, secrets, officer.tenant, b"", version=version)
                    await link.ask(ChangeMember(record), Spread)
                else:
                    secrets = await prepare_member_token(config, seal, secrets, pins, environment)
                    async with member_parts(config, secrets, environment) as (token, sharing):
                        transport_key = await token.make_transport_key()
                        record = member_record(config, secrets, officer.tenant, transport_key, version=version)
                        await link.ask(ChangeMember(record), Spread)
                        deadline = trio.current_time() + WRAP_S_MAX
                        wrapped = await link.ask(WrapMaskingKey(config.node), Content, deadline=deadline)
                        await token.take_masking_key(wrapped.content, generation_max=len(officer.tenant.rotations))
                        await sharing.adopt([*officer.tenant.rotations, *known, record])
                        # With the quorum, or the member would accept unapproved commands until it has caught up.
                        await sharing.learn([*known, record, *await custody_records(link)])
            except HsmRefusal as refusal:
                raise OfficerFailed(f"the cluster rejected the new member: {refusal}") from None
            officer.changed.add(config.node)
            officer.note_members([*known, record])
        await environment.disk.run(partial(finish_member, config, seal, secrets, environment))
    return as_member(config, secrets)


async def _check_no_attempt_can_begin(officer: Officer) -> None:
    """Raises `OfficerFailed` if an interrupted CA rotation may still take effect. Call this before adding an HSM node.

    The rotation would install a member list from before the join, and so drop the new node. The officer's client has to
    make this check, because a member that hasn't heard of the rotation would accept the join.
    """
    if officer.tenant.proposed is None:
        return
    asked = {each.member for each in officer.tenant.proposed.attempts}
    statuses = await officer.ask_living(read_status)
    listed = {each.node for status in statuses.received.values() for each in status.members if not each.is_removed}
    # The rotation is ruled out only if all members respond, and every node that was asked to rotate has been removed.
    if statuses.missing or asked & listed:
        raise OfficerFailed(
            "an interrupted rotation may still take effect, and would erase a new member with its updates: first "
            "remove any lost members, and complete `keycluster hsm rotate`"
        )


@dataclass(frozen=True, slots=True)
class Renewal:
    certificate: bytes
    """The new certificate (DER)."""
    missing: tuple[NodeId, ...]
    """Members that may still dial an earlier address."""


async def renew_member(
    config: HsmConfig, officer: Officer, *, environment: Environment, pins: TokenPins | None = None
) -> Renewal:
    """Issues a stopped member a new certificate for its configured addresses, and announces any change of address.

    Needs no other running member, so the whole cluster can change addresses while it is stopped. Pass `pins` if the
    officer has changed the token's PINs. Raises `OfficerFailed`, `SealError`, `StoreError` or `TokenError`.
    """
    disk = environment.disk
    if not disk.size(config.data / SEALED_NAME):
        raise OfficerFailed(f"{config.data} holds no HSM node: `keycluster hsm join` creates one")
    with locked(config, environment):
        seal, secrets = await disk.run(partial(begin_member, config, officer.tenant, environment))
        if not secrets.is_joined:
            raise OfficerFailed(f"{config.data} isn't a member yet: run `keycluster hsm init` or `join` again")
        if pins is not None:
            secrets = await with_pins(config, secrets, pins)
        store = await disk.run(partial(open_records, config, secrets, disk=disk, entropy=environment.entropy))
        with closing(store):
            officer.note_members(list(store.of(FactKind.MEMBER)))
            responding: list[HsmMember] = []
            with suppress(OfficerFailed):  # No other member responds.
                silent = await officer.learn_members()
                responding = [member for member in officer.members if member.node not in silent]
            record = _current_record(config, secrets, officer)
            await officer.have_approved(dict.fromkeys(responding, ChangeMember(record)))
            officer.changed.add(config.node)
            officer.note_members([record])
            # The others may have moved too. Removals are left to the running node, which acts on them.
            living = [officer.member_records.get(member.node) for member in officer.members]
            news = [new for new in living if new is not None and supersedes(new, store.get(new.kind, new.name))]
            if sum(1 for _ in store.of(FactKind.ROTATION)) == len(officer.tenant.rotations):  # Else it fetches them.
                await disk.run(partial(store.write, StoreUpdate(news)))
        await disk.run(partial(finish_member, config, seal, secrets, environment))
    others = [member for member in officer.members if member.node != config.node]
    told = await officer.ask_each(lambda link: link.ask(ChangeMember(record), Spread), others)
    return Renewal(secrets.certificate, tuple(told.missing) if record.version > 1 else ())


def _current_record(config: HsmConfig, secrets: HsmSecrets, officer: Officer) -> Fact:
    """Returns this HSM node's signed membership record, reissued if the node's configured address has changed.

    Raises `OfficerFailed` if `officer` has no record of the node, or the node has been removed.
    """
    known = officer.member_records.get(config.node)
    if known is None:
        raise OfficerFailed(f"{config.node} has missed a rotation: start another member first")
    member = content_of(known, MemberFact)
    if member.is_removed:
        raise OfficerFailed(f"{config.node} has been removed from the cluster")
    if member.address == config.link.advertised:
        return known
    return member_record(config, secrets, officer.tenant, b"", version=known.version + 1)


async def prepare_member_token(
    config: HsmConfig, seal: Seal, secrets: HsmSecrets, pins: TokenPins | None, environment: Environment
) -> HsmSecrets:
    disk = environment.disk

    async def save(changed: HsmSecrets) -> None:
        await disk.run(
            partial(write_hsm_secrets, changed, seal, data=config.data, disk=disk, entropy=environment.entropy)
        )

    return await prepare_token(config, secrets, pins=pins, save=save)


def _next_version(config: HsmConfig, secrets: HsmSecrets, known: Sequence[Fact]) -> int:
    """Returns the version number for this node's new membership record. Raises `OfficerFailed` if the node may not
    join."""
    members = {record.name.decode(): (record.version, content_of(record, MemberFact)) for record in known}
    kinds = {member.token for _, member in members.values() if not member.is_removed}
    if kinds - {config.token.kind.value}:
        raise OfficerFailed(f"the cluster's tokens are {' and '.join(sorted(kinds))}: all must be of one kind")
    if config.node not in members:
        return 1
    version, same = members[config.node]
    if same.is_removed or same.identity_key != public_key_of_private(secrets.private_key):
        raise OfficerFailed(f"the member name {config.node} has been used before: choose another name")
    if secrets.is_joined and same.address == config.link.advertised:
        raise OfficerFailed(
            f"{config.data} holds an HSM node already: choose another directory, or renew its certificate with "
            "`keycluster hsm renew`"
        )
    return version + 1


def _taken(config: HsmConfig) -> OfficerFailed:
    return OfficerFailed(f"{config.data} holds an HSM node already: choose another directory")


@contextmanager
def locked(config: HsmConfig, environment: Environment) -> Iterator[None]:
    environment.disk.make_folder(config.data)
    try:
        unlock = environment.disk.lock(config.data / LOCK_NAME)
    except FolderInUse as error:
        raise OfficerFailed(str(error)) from None
    try:
        yield
    finally:
        unlock()


def begin_member(config: HsmConfig, tenant: Tenant, environment: Environment) -> tuple[Seal, HsmSecrets]:
    """Creates a new HSM node's secrets, such as its TLS key, and the key (`Seal`) that encrypts them on disk.

    If the node already has secrets, it loads those instead, and returns them with a new TLS certificate. Raises
    `OfficerFailed` or `SealError`.
    """
    disk, entropy = environment.disk, environment.entropy
    if disk.size(config.data / SEALED_NAME):
        seal = open_seal(config, disk=disk)
        secrets = open_hsm_secrets(seal, data=config.data, disk=disk)
        if (secrets.cluster_id, secrets.node, secrets.az) != (tenant.cluster_id, config.node, config.az):
            raise _taken(config)
        certificate = _certificate(config, tenant, secrets.private_key, environment)
        return seal, msgspec.structs.replace(secrets, certificate=certificate)
    seal = new_seal(config, disk=disk, entropy=entropy)
    private_key = new_private_key(entropy)
    secrets = new_secrets(
        cluster_id=tenant.cluster_id,
        node=config.node,
        az=config.az,
        private_key=private_key,
        certificate=_certificate(config, tenant, private_key, environment),
        tenant_ca=tenant.chain.first,
        token_kind=config.token.kind,
        entropy=entropy,
    )
    write_hsm_secrets(secrets, seal, data=config.data, disk=disk, entropy=entropy)
    return seal, secrets


def _certificate(config: HsmConfig, tenant: Tenant, private_key: bytes, environment: Environment) -> bytes:
    """Issues an HSM node's TLS certificate, with the node's configured addresses for KMIP clients to verify."""
    servers = [config.link, *([] if config.kmip is None else [config.kmip])]
    hosts = tuple(split_address(server.advertised)[0] for server in servers)
    public_key, now = public_key_of_private(private_key), environment.clock.wall()
    return certify(tenant, config.node, public_key, hosts=hosts, entropy=environment.entropy, now=now)


def finish_member(config: HsmConfig, seal: Seal, secrets: HsmSecrets, environment: Environment) -> None:
    joined = msgspec.structs.replace(secrets, is_joined=True)
    write_hsm_secrets(joined, seal, data=config.data, disk=environment.disk, entropy=environment.entropy)


@asynccontextmanager
async def member_parts(
    config: HsmConfig, secrets: HsmSecrets, environment: Environment
) -> AsyncIterator[tuple[Token, ReplicatedState]]:
    """Opens the token and replicated state of an HSM node that is being set up, without any networking."""
    disk, entropy = environment.disk, environment.entropy
    token = open_token(config, secrets, disk=disk, entropy=entropy)
    store = await disk.run(partial(open_records, config, secrets, disk=disk, entropy=entropy))
    signer = RecordSigner(secrets.cluster_id, secrets.node, secrets.private_key)
    failure = None
    try:
        async with trio.open_nursery() as nursery:
            try:
                await nursery.start(token.run)
                yield (
                    token,
                    ReplicatedState(secrets.membership, store=store, token=token, disk=disk, signer=signer),
                )
            # Re-raised below, outside the nursery, which would wrap it in a group.
            except Exception as error:  # noqa: BLE001
                failure = error
            nursery.cancel_scope.cancel()
    finally:
        store.close()
    if isinstance(failure, TokenError):
        raise await explained(failure, config, secrets)
    if failure is not None:
        raise failure


def member_record(
    config: HsmConfig, secrets: HsmSecrets, tenant: Tenant, transport_key: bytes, *, version: int
) -> Fact:
    member = MemberFact(
        az=config.az,
        address=config.link.advertised,
        identity_key=public_key_of_private(secrets.private_key),
        token=config.token.kind.value,
        transport_key=transport_key,
    )
    return tenant.signer.say(FactKind.MEMBER, config.node.encode(), member, version=version)


def as_member(config: HsmConfig, secrets: HsmSecrets) -> HsmMember:
    key = public_key_of_private(secrets.private_key)
    return HsmMember(NodeId(config.node), config.az, config.link.advertised, key)
