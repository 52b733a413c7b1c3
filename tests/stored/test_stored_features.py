"""A release's HSM cluster, backup and audit trail open in every later version, as do its users, roles and key pairs."""

import json
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import apsw
import pytest
import trio
from cryptography import x509

from keycluster import KeyClient
from keycluster.client.endpoints import read_endpoints
from keycluster.node.kms.config import load_config
from keycluster.simulations.torture.records import read_journals
from tests.support.stored.access import USERS, access_of, check_replicated_keys, check_rights
from tests.support.stored.contents import check_description, check_use
from tests.support.stored.features import (
    TIMEOUT_S,
    UNDELIVERED_CONTEXT,
    check_key_kinds,
    check_key_store,
    check_kmip,
    check_permissions,
    check_stored_application_key,
    features_of,
)
from tests.support.stored.stored_region import (
    ACCESS,
    ARCHIVES,
    BACKUP,
    CUSTODY,
    ENDPOINTS,
    HEAD,
    KEYCLUSTER,
    OFFICER,
    TRAIL,
    StoredRegion,
    newest_in_ci,
    runnable,
)
from tests.support.waiting import wait_for

WITH_FEATURES = [name for name in ARCHIVES if not name.endswith("0.1.0")]
assert WITH_FEATURES, "archives that are lost would be tests that are skipped"


@pytest.fixture(params=newest_in_ci(WITH_FEATURES))
def region(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[StoredRegion]:
    with runnable(ARCHIVES[request.param], tmp_path) as unpacked:
        yield unpacked


def records(region: StoredRegion, *filters: str) -> list[dict]:
    """The search may be incomplete, because the trail has rejected calls that were only counted."""
    printed = region.run(*KEYCLUSTER, "audit", "query", TRAIL, *filters, "--json", may_fail=True)
    return [json.loads(line) for line in printed.splitlines()]


def has_last_call(region: StoredRegion) -> bool:
    encrypts = records(region, "--operation", "Encrypt")
    return any(record["requestParameters"].get("encryptionContext") == UNDELIVERED_CONTEXT for record in encrypts)


@pytest.mark.nightly
async def test_region_and_hsm_cluster_go_on(region: StoredRegion) -> None:
    """The records that the release left undelivered reach the trail, which verifies across the upgrade."""
    assert not has_last_call(region)
    for config in region.hsm_configs:
        region.start_hsm(config)
    region.start()
    await region.serve()
    features = features_of(region)
    for name in region.names:
        await check_key_kinds(region.endpoints(name), features)
        await check_permissions(region.endpoints(name), region)
        await check_key_store(region.endpoints(name), features)
    if (region.folder / CUSTODY).exists():
        check_stored_application_key(region)
        region.run_approved("user", "create", "web")
    else:
        check_application_keys(region)
    check_kmip(region)
    for config in region.hsm_configs:
        assert region.run(*KEYCLUSTER, "hsm", "log", config.stem, *OFFICER)
    with trio.fail_after(TIMEOUT_S):
        while not has_last_call(region):  # noqa: ASYNC110 (no event: it is another process)
            await trio.sleep(0.5)
    # The release's last records look backdated until a digest names their files. The leader makes some of them from the
    # journal after half a minute, and a stop delivers them all.
    wait_for(lambda: all_writes_are_audited(region))
    region.stop()
    region.start()
    await region.serve()
    wait_for(lambda: verifies(region))
    region.stop()
    region.run(*KEYCLUSTER, "audit", "verify", TRAIL, "--head", HEAD)


def all_writes_are_audited(region: StoredRegion) -> bool:
    try:
        return not list(read_journals(load_config(region.config(name)) for name in region.names))
    except apsw.CorruptError:  # A running node wrote to its database while it was copied.
        return False


def verifies(region: StoredRegion) -> bool:
    command = [sys.executable, *KEYCLUSTER, "audit", "verify", TRAIL, "--head", HEAD]
    return subprocess.run(command, cwd=region.folder, capture_output=True, check=False).returncode == 0


def check_application_keys(region: StoredRegion) -> None:
    """The stored HSM cluster gets its masking keys, and a new crypto user's key signs."""
    hsm, user = (*KEYCLUSTER, "hsm"), ("--credentials", "web.toml", "--password-file", "hsm/passphrase")
    region.run(*hsm, "enable-applications", *OFFICER)
    region.run(*hsm, "user", "create", "web", "--password-file", "hsm/passphrase", *OFFICER)
    region.run(*hsm, "user", "credentials", "web", "--out", "web.toml", *OFFICER)
    region.run(*hsm, "key", "generate", "tls", "--type", "p-256", *user)
    request = region.run(*hsm, "key", "csr", "tls", "--subject-name", "CN=example.com", *user)
    assert x509.load_pem_x509_csr(request.encode()).is_signature_valid


def test_trail_verifies_and_is_searched(region: StoredRegion) -> None:
    region.run(*KEYCLUSTER, "audit", "verify", TRAIL, "--head", HEAD)
    created = {
        record["responseElements"]["keyMetadata"]["keyId"]
        for record in records(region, "--operation", "CreateKey")
        if "errorCode" not in record and record["eventType"] != "AwsServiceEvent"  # That is a replica's creation.
    }
    assert created >= {key.key_id for key in region.manifest.keys}


async def test_backup_is_restored(region: StoredRegion) -> None:
    name, *others = region.names
    for lost in (region.folder / name / "data", *(region.folder / other for other in others)):
        shutil.rmtree(lost)
    shares = region.shares()
    region.run(*KEYCLUSTER, "backup", "verify", BACKUP, "--decrypt", *shares)
    restored = region.folder / "restored.json"
    region.run(
        *KEYCLUSTER, "region", "restore", BACKUP, "--config", region.config(name), "--endpoints", restored, *shares
    )
    shutil.copy(restored, region.folder / ENDPOINTS)
    shutil.copy(read_endpoints(restored).ca_file, region.endpoints().ca_file)
    region.start()
    await region.serve()
    region.run(*KEYCLUSTER, "region", "confirm-restore", "--without-trail", "--endpoints", restored)
    for key in region.manifest.keys:
        access_key = next(found for found in region.manifest.access_keys if found.account == key.account)
        async with KeyClient(region.endpoints(access_key=access_key), timeout=TIMEOUT_S) as client:
            await check_description(client, key)
            await check_use(client, key)
    await check_key_kinds(region.endpoints(), features_of(region))
    await check_permissions(region.endpoints(), region)
    if (region.folder / ACCESS).exists():
        access = access_of(region)
        await check_rights(region.endpoints(), access, USERS)
        await check_replicated_keys(region.endpoints(), access.root, access)
