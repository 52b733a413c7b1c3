"""Tests a restore from the archive in a temporary directory. The restored node never starts, so it contacts nobody."""

from pathlib import Path
from typing import Final

from keycluster.cluster.crypto.hierarchy import GenerationUnknown, Keyring
from keycluster.cluster.crypto.token import TokenInvalid
from keycluster.cluster.environment import Environment
from keycluster.cluster.schema.records import StateReader, Table
from keycluster.cluster.schema.region.members import MemberRole
from keycluster.cluster.state_machine.sealed_rows import sealed_rows
from keycluster.cluster.types import AccountId, NodeId
from keycluster.node.common.seals.sealing import Seal, SealTag
from keycluster.node.common.settings.listeners import ListenerConfig
from keycluster.node.common.settings.seals import SealConfig, SealKind
from keycluster.node.kms.config import NodeConfig
from keycluster.node.kms.upkeep.archive.replay import Replay
from keycluster.node.kms.upkeep.backup.format import BackupRefused
from keycluster.node.kms.upkeep.identity.access_keys import generate_access_key
from keycluster.node.kms.upkeep.membership.restoring import restore_region
from keycluster.node.kms.upkeep.rotation.steps import unsealed

SEAL_BYTES: Final = 32
_UNUSED: Final = ListenerConfig("localhost:1", "localhost:1", tls=True, connections_max=1)


def rehearse(replay: Replay, folder: Path, environment: Environment) -> int:
    """Tests a restore of the state that was rebuilt from the archive, and returns the number of KMS keys in it.

    The test decrypts every secret, and writes a node's data to `folder`. The secrets in those files are encrypted under
    a throwaway key that exists only in memory, so leftover files don't expose them.

    This function blocks. Raises `BackupRefused`, and the errors of `restore_region`.
    """
    backup = replay.as_backup()
    keys = _open_secrets(replay.view, Keyring(backup.region, dict(backup.generations), backup.generations[-1][0]))
    config = NodeConfig(
        region=backup.region,
        node=NodeId("rehearsal"),
        az="rehearsal",
        role=MemberRole.VOTER,
        data=folder,
        seal=SealConfig(SealKind.KEY_FILE),
        peer=_UNUSED,
        native=_UNUSED,
        aws=_UNUSED,
    )
    restore_region(
        config,
        backup,
        account=AccountId("0" * 12),
        access_key=generate_access_key(environment.entropy),
        environment=environment,
        seal=Seal(SealTag.KEY_FILE, environment.entropy.random_bytes(SEAL_BYTES)),
    )
    return keys


def _open_secrets(state: StateReader, keyring: Keyring) -> int:
    keys = 0
    for row in sealed_rows(state):
        keys += row.table is Table.KEYS
        for secret in row.secrets():
            try:
                if secret.sealed:  # Deleted material, and material in an HSM, is empty.
                    unsealed(secret, keyring)
            except TokenInvalid, GenerationUnknown:
                raise BackupRefused(f"a secret in table {row.table.name} can't be decrypted") from None
    return keys
