"""Founds a region by creating its first node in an empty directory, for `region init` (security.md, 1 and 8).

This creates the node's keys, domain key generation 1, both CAs, an operator's access key, an empty state, and a log
with two entries: the command that founds the region, and a membership with one voter. The node applies them on its
first start, like any other entries.
"""

from collections.abc import Callable, Sequence
from contextlib import closing
from dataclasses import dataclass

from keycluster.cluster.crypto.hierarchy import GENERATION_BYTES, Keyring
from keycluster.cluster.environment import Entropy, Environment
from keycluster.cluster.raft.messages import (
    Entry,
    EntryKind,
    HardState,
    Membership,
    encode_membership_entry,
    encode_version,
)
from keycluster.cluster.schema.commands import Caller, CommandBody, encode_command, region_caller, stamp
from keycluster.cluster.schema.region.access_keys import NewAccessKey
from keycluster.cluster.schema.region.founding import FoundRegion
from keycluster.cluster.schema.region.members import MemberRole, NewMember
from keycluster.cluster.store.log import LogStore
from keycluster.cluster.store.state import StateStore
from keycluster.cluster.types import FIRST_GENERATION, AccountId, ClusterTime, LogIndex, Term, WallTime
from keycluster.cluster.versions import KNOWN
from keycluster.node.common.identity.pki import (
    Authority,
    AuthorityName,
    issue_certificate,
    new_authority,
    new_private_key,
    public_key_of_private,
)
from keycluster.node.common.identity.recovery_key import NewRecoveryKey
from keycluster.node.common.seals.sealing import NodeSecrets, write_secrets
from keycluster.node.common.seals.source import new_seal
from keycluster.node.common.settings.toml_file import ConfigError
from keycluster.node.kms.config import NodeConfig, node_hosts
from keycluster.node.kms.upkeep.data_directory import LOG_FOLDER, STATE_FOLDER, new_data_folder
from keycluster.node.kms.upkeep.identity.access_keys import (
    AccessKeySecret,
    check_access_key,
    generate_access_key,
    seal_access_key,
)
from keycluster.node.kms.upkeep.identity.certificates import seal_authority
from keycluster.node.kms.upkeep.identity.recovery_wraps import seal_recovery_key

FIRST_TERM = Term(1)

NO_MEMBERSHIP = Membership(voters=())
"""Placeholder membership for an empty state. The real one comes from the log."""


@dataclass(frozen=True, slots=True)
class FoundedRegion:
    """The credentials of a new region. The operator is shown the access key only this once."""

    access_key: AccessKeySecret
    client_ca: bytes  # The CA certificate with which clients verify nodes, in DER.


def found_region(
    config: NodeConfig,
    *,
    account: AccountId,
    access_key: AccessKeySecret | None,
    environment: Environment,
    recovery: NewRecoveryKey | None = None,
    version: int | None = None,
    first_commands: Callable[[Keyring], Sequence[CommandBody]] = lambda _: (),
) -> FoundedRegion:
    """Creates the region's first node, a voter, in the configured data directory. Blocking: run it in a thread.

    The recovery key's shares are handed out last, and if that fails the region is not founded. So there are never
    shares without a region, or a region whose shares nobody holds.

    The region starts in `version`, by default the newest that `hold_version` allows. `first_commands` returns commands
    that the operator's account runs before the region serves.

    After an interruption, the next attempt clears the directory. A directory that already holds a node is rejected.
    Raises `DirectoryTaken`, `SealError`, `InvalidAccessKey`, `ConfigError` or `OSError`.
    """
    if config.role is not MemberRole.VOTER:
        raise ConfigError("role: a region's first node must be a voter")
    access_key = access_key or generate_access_key(environment.entropy)
    check_access_key(account, access_key)
    version = version or max(config.hold_version or KNOWN.newest, KNOWN.oldest)
    with new_data_folder(config.data, environment.disk, keep_pending=False):
        seal = new_seal(config, disk=environment.disk, entropy=environment.entropy)
        now = environment.clock.wall()
        authorities = {
            name: new_authority(name, config.region, entropy=environment.entropy, now=now) for name in AuthorityName
        }
        secrets = new_secrets(
            config,
            authorities,
            ((FIRST_GENERATION, environment.entropy.random_bytes(GENERATION_BYTES)),),
            version=version,
            entropy=environment.entropy,
            now=now,
        )
        keyring = secrets.keyring()
        founding = FoundRegion(
            region=config.region,
            generation=FIRST_GENERATION,
            member=first_member(config, secrets),
            authorities=tuple(
                seal_authority(authorities[name], keyring, environment.entropy) for name in AuthorityName
            ),
            access_key=seal_access_key(
                access_key, account=account, operator=True, keyring=keyring, entropy=environment.entropy
            ),
        )
        bodies = list(first_commands(keyring))
        if recovery is not None:
            bodies.append(
                seal_recovery_key(
                    recovery.key, secrets.generations, replaces=b"", keyring=keyring, entropy=environment.entropy
                )
            )
        _create_stores(config, founding, bodies, keyring, version=version, environment=environment, now=now)
        write_secrets(secrets, seal, data=config.data, disk=environment.disk, entropy=environment.entropy)
        if recovery is not None:
            recovery.hand_out()
    return FoundedRegion(access_key=access_key, client_ca=secrets.client_ca)


def new_secrets(
    config: NodeConfig,
    authorities: dict[AuthorityName, Authority],
    generations: tuple[tuple[int, bytes], ...],
    *,
    version: int,
    entropy: Entropy,
    now: WallTime,
) -> NodeSecrets:
    """Generates keys for a region's first node, with certificates issued by the given CAs."""
    peer_key, native_key = new_private_key(entropy), new_private_key(entropy)
    wrap_keys = entropy.new_wrap_key_pair()
    peer_hosts, native_hosts = node_hosts(config)
    certificates = [
        issue_certificate(
            authorities[name],
            node=config.node,
            public_key=public_key_of_private(private_key),
            hosts=hosts,
            entropy=entropy,
            now=now,
        )
        for name, private_key, hosts in (
            (AuthorityName.PEER, peer_key, peer_hosts),
            (AuthorityName.CLIENT, native_key, native_hosts),
        )
    ]
    return NodeSecrets(
        region=config.region,
        node=config.node,
        peer_key=peer_key,
        native_key=native_key,
        wrap_private=wrap_keys.private,
        wrap_public=wrap_keys.public,
        generations=generations,
        peer_certificate=certificates[0],
        native_certificate=certificates[1],
        peer_ca=authorities[AuthorityName.PEER].certificate,
        client_ca=authorities[AuthorityName.CLIENT].certificate,
        contacts=(),
        version=version,
    )


def first_member(config: NodeConfig, secrets: NodeSecrets) -> NewMember:
    return NewMember(
        node=config.node,
        az=config.az,
        wanted=MemberRole.VOTER,
        identity_key=public_key_of_private(secrets.peer_key),
        wrap_key=secrets.wrap_public,
        certificates=(secrets.peer_certificate, secrets.native_certificate),
        peer_address=config.peer.advertised,
        native_address=config.native.advertised,
        aws_address=config.aws.advertised,
        wraps=(),
    )


def first_operator(key: NewAccessKey, config: NodeConfig) -> Caller:
    """Returns the caller of the commands that a new or restored region runs before it serves."""
    return Caller(key.account, key.principal, key.access_key_id, credential_version=1, source=config.node)


def _create_stores(
    config: NodeConfig,
    founding: FoundRegion,
    bodies: Sequence[CommandBody],
    keyring: Keyring,
    *,
    version: int,
    environment: Environment,
    now: WallTime,
) -> None:
    """Creates the initial log and an empty state.

    Entry 1 founds the region and entry 2 sets its membership, so the member's row exists when the membership is
    applied. Further entries raise the region to `version`, and run `bodies` with the operator's access key.
    """

    def command(body: CommandBody, caller: Caller) -> tuple[EntryKind, bytes]:
        return EntryKind.COMMAND, stamp(encode_command(body, caller), ClusterTime(now), 0)

    keys = keyring.state_keys(FIRST_GENERATION)
    first = [
        command(founding, region_caller(config.node)),
        (EntryKind.MEMBERSHIP, encode_membership_entry(Membership(voters=(config.node,)))),
        (EntryKind.VERSION, encode_version(version)),
    ]
    first += [command(body, first_operator(founding.access_key, config)) for body in bodies]
    entries = [
        Entry(FIRST_TERM, LogIndex(index), kind, payload) for index, (kind, payload) in enumerate(first, start=1)
    ]
    with closing(LogStore.create(environment.disk, config.data / LOG_FOLDER, keys)) as log:
        log.write(hard_state=HardState(FIRST_TERM, config.node), entries=entries)
    StateStore.create(environment.disk, config.data / STATE_FOLDER, keys, membership=NO_MEMBERSHIP).close()
