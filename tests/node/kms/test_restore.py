"""A backup of a running region, and the new region that begins with it: whole nodes."""

from hashlib import sha256
from pathlib import Path

import pytest

from keycluster import KeyClient, errors
from keycluster.cluster.schema.region.backups import load_recovery_key
from keycluster.cluster.schema.region.members import load_members
from keycluster.node.common.identity.recovery_key import derive_recovery_key
from keycluster.node.kms.config import NodeConfig
from keycluster.node.kms.upkeep.backup.file import BackupFile
from keycluster.node.kms.upkeep.backup.format import OpenedBackup
from keycluster.node.kms.upkeep.data_directory import DirectoryTaken
from keycluster.node.kms.upkeep.identity.access_keys import AccessKeySecret
from keycluster.node.kms.upkeep.membership.restoring import RestoredRegion, restore_region
from tests.support.node.kms.region_in_process import ACCOUNT, client_of, region_in_process
from tests.support.virtual_time import current_environment

RECOVERY_KEY = derive_recovery_key(b"\1" * 32)
NEW_ACCESS_KEY = AccessKeySecret("AKIANEWEXAMPLE123456", "anothersecretanothersecret")


async def fetch(client: KeyClient, path: Path) -> None:
    """Downloads a backup as `keycluster backup create` does."""
    begun = await client.create_backup()
    content = begun.head
    for number in range(begun.parts):
        content += (await client.at(begun.node_id).read_backup(backup_id=begun.backup_id, number=number)).part
    path.write_bytes(content + sha256(content).digest())


def open_backup(path: Path) -> OpenedBackup:
    disk, entropy = current_environment().disk, current_environment().entropy
    return BackupFile.read(path, disk).open(RECOVERY_KEY, disk=disk, entropy=entropy)


def restore(config: NodeConfig, backup: OpenedBackup) -> RestoredRegion:
    return restore_region(config, backup, account=ACCOUNT, access_key=NEW_ACCESS_KEY, environment=current_environment())


async def set_recovery_key(client: KeyClient) -> None:
    key = RECOVERY_KEY.for_nodes
    await client.set_recovery_key(public_key=key.public_key, authentication_key=key.authentication_key)


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_old_ciphertexts_open_in_a_restored_region(tmp_path: Path) -> None:
    """All that was acknowledged before the backup is in it. A second node can join the new region under an old name."""
    async with region_in_process(tmp_path) as region:
        await region.found("n0")
        async with client_of(region, "n0") as client:
            await set_recovery_key(client)
            key = (await client.create_key()).key_metadata.arn
            sealed = (await client.encrypt(key_id=key, plaintext=b"before")).ciphertext_blob
            await fetch(client, tmp_path / "backup")
            with pytest.raises(errors.NotFoundException):
                await client.read_backup(backup_id="0" * 32, number=0)
            await client.create_backup()
            with pytest.raises(errors.ConflictException, match="being fetched"):
                await client.create_backup()
            with pytest.raises(errors.ConflictException, match="recovery key already"):
                await set_recovery_key(client)
        await region.kill("n0")

        config = region.configure("m0")
        backup = open_backup(tmp_path / "backup")
        restored = restore(config, backup)
        assert restored.last_change > 0
        with pytest.raises(DirectoryTaken):
            restore(config, backup)
        await region.start("m0")
        await region.until(region.node("m0").member.consensus.may_serve)
        view = region.node("m0").member.stores.state.view
        assert [member.node for member in load_members(view)] == ["m0"]
        assert load_recovery_key(view) is not None
        async with client_of(region, "m0", NEW_ACCESS_KEY) as client:
            opened = await client.decrypt(ciphertext_blob=sealed)
            assert (opened.plaintext, opened.key_id) == (b"before", key)
            await client.encrypt(key_id=key, plaintext=b"after")
            with pytest.raises(errors.ValidationException, match="would work again"):
                await client.confirm_restore()
            assert (await client.describe_restore()).restore_time is not None
            await client.confirm_restore(revocations_repeated=True)
        async with client_of(region, "m0") as client:
            assert (await client.decrypt(ciphertext_blob=sealed)).plaintext == b"before"
