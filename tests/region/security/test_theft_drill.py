"""The recovery from a theft, on real nodes under load. A copy of a node with its seal plays the thief.

With KEYCLUSTER_MEASURE=1, the region has 1,000 accounts of 20 keys, and the test prints each command's time.
"""

import json
import os
import shutil
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import replace
from itertools import cycle
from pathlib import Path

import pytest

from keycluster import CertificateLogin, Credentials, SyncKeyClient, WebIdentity, errors, read_endpoints
from keycluster.cluster.crypto.blob import BlobKey, parse_blob
from keycluster.cluster.crypto.encryption_context import canonical_context
from keycluster.cluster.crypto.hierarchy import GenerationUnknown, Purpose
from keycluster.cluster.crypto.token import open_backing_key, open_secret
from keycluster.cluster.schema.iam.credentials import AccessKeyRecord
from keycluster.cluster.schema.keys.records import KeyRecord
from keycluster.cluster.schema.records import Table, decode_record
from keycluster.cluster.state_machine.sealed_rows import token_meta
from tests.support.certificate_authority import certificate_trust_policy, new_ca
from tests.support.officers import officer_options, officers_at_work
from tests.support.policy_region import allow, policy
from tests.support.region.cli_shell import CommandLine
from tests.support.region.dev_region import dev_region
from tests.support.region.logins import company_provider, role_for_group
from tests.support.region.many_accounts import for_all
from tests.support.region.node_disk import NodeDisk

IS_MEASURED = bool(os.environ.get("KEYCLUSTER_MEASURE"))
ACCOUNTS, KEYS = (1_000, 20) if IS_MEASURED else (4, 3)
OPERATORS, ROWS_MAX, NO_CONTEXT = "123456789012", 1_000_000, canonical_context(None)


def rows(disk, table, record):
    with disk.stores() as stores:
        return [decode_record(row, record) for _, row in stores.state.view.scan(table, limit=ROWS_MAX)]


def copy_of(region, node, place):
    region.kill_node(node)
    return NodeDisk.of(shutil.copytree(region.node_folder(node), place, ignore=shutil.ignore_patterns("*.sock")))


class Thief:
    def __init__(self, disk):
        self.keyring = disk.secrets().keyring()
        self.materials = self.materials_on(disk)
        self.credentials = [self._credentials(key) for key in rows(disk, Table.ACCESS_KEYS, AccessKeyRecord)]

    def _credentials(self, key):
        secret = open_secret(self.keyring, Purpose.ACCESS_KEY, key.secret_sealed, owner=key.access_key_id.encode())
        return Credentials(key.access_key_id, secret.decode())

    def materials_on(self, disk):
        """Returns the current material of each key that the stolen domain key opens."""
        found = {}
        for key in rows(disk, Table.KEYS, KeyRecord):
            try:
                material = open_backing_key(self.keyring, key.current.token, token_meta(key, key.current.id))
            except GenerationUnknown:
                continue
            found[key.key_id] = BlobKey(key.key_id, key.current.id, material)
        return found

    def forge(self, key):
        return self.materials[key].encrypt(b"forged", NO_CONTEXT, os.urandom(28))

    def read(self, ciphertext):
        blob = parse_blob(ciphertext)
        material = self.materials[blob.key_id]
        return material.decrypt(blob, NO_CONTEXT) if material.backing_key_id == blob.backing_key_id else None


def applications(region, provider):
    """Returns the credentials of one that logs in by certificate, and of one that has a token, with their keys."""
    ca = new_ca()
    Path("token").write_text(provider.identity_token())
    with SyncKeyClient.from_endpoints(region.endpoints_file, timeout=60) as root:
        anchor = root.rolesanywhere.create_trust_anchor(name="ca", source=ca.source, enabled=True).trust_anchor
        trusted = certificate_trust_policy(anchor.trust_anchor_arn)
        role = root.iam.create_role(role_name="db", assume_role_policy_document=trusted).role.arn
        root.iam.put_role_policy(role_name="db", policy_name="all", policy_document=policy(allow("kms:*")))
        profile = root.rolesanywhere.create_profile(name="db", role_arns=[role], enabled=True).profile
        terms = {"trust_anchor_arn": anchor.trust_anchor_arn, "profile_arn": profile.profile_arn}
        logins = (
            CertificateLogin(role, ca.issue().save(Path("db.pem")), **terms),
            WebIdentity(role_for_group(root, provider.url, "pod", "developers"), "token"),
        )
        return [Credentials.from_provider(one) for one in logins], [
            root.create_key().key_metadata.key_id for _ in range(KEYS)
        ]


@contextmanager
def under_load(endpoints, credentials, keys):
    """Yields the lists of the calls' times, and of their errors. The applications are never restarted."""
    times, failures, stop = [], [], threading.Event()

    def application(own):
        with SyncKeyClient(replace(endpoints, credentials=own)) as client:
            for key in cycle(keys):
                if stop.wait(0.01):
                    return
                try:
                    blob = client.encrypt(key_id=key, plaintext=b"x").ciphertext_blob
                    assert client.decrypt(ciphertext_blob=blob).plaintext == b"x"
                    times.append(time.monotonic())
                except errors.KeyclusterError as error:
                    failures.append((time.monotonic(), error))

    with ThreadPoolExecutor(len(credentials)) as pool:
        running = [pool.submit(application, own) for own in credentials]
        try:
            yield times, failures
        finally:
            stop.set()
    for one in running:
        one.result()


def is_doctor_satisfied(cli, options=""):
    checks = json.loads(cli.run(f"doctor --json {options}")[1])["checks"]
    return not next(check for check in checks if check["name"] == "exposure")["findings"]


@pytest.fixture
def region(tmp_path):
    with dev_region(tmp_path / "region", "--tls") as running:
        yield running


@pytest.mark.timeout(3_600 if IS_MEASURED else 300)
def test_after_ten_commands_the_thief_has_nothing(region, tmp_path, capfd, monkeypatch):
    cli, seconds = CommandLine(region, tmp_path, capfd, monkeypatch), {}
    endpoints = read_endpoints(region.endpoints_file)

    def operator(line, *, status=0):
        began = time.monotonic()
        exit_status, printed, said = cli.run(line)
        assert exit_status == status, said
        seconds[line] = began, time.monotonic()
        return printed

    def leadership():
        with SyncKeyClient.from_endpoints("company.json") as client:
            status = client.node_status()
        return status.leader, status.term

    async def open_account(client, number):
        made = await client.create_account(name=f"customer-{number}")
        return made.account, replace(endpoints, credentials=Credentials(made.access_key_id, made.secret_access_key))

    async def store_data(client, account):
        keys = [(await client.create_key()).key_metadata.key_id for _ in range(KEYS)]
        return {key: (await client.encrypt(key_id=key, plaintext=key.encode())).ciphertext_blob for key in keys}

    async def accepts_forgery(client, account):
        return {(await client.decrypt(ciphertext_blob=thief.forge(key))).plaintext for key in data[account]}

    async def re_encrypt(client, account):
        return {
            key: (await client.re_encrypt(ciphertext_blob=blob, destination_key_id=key)).ciphertext_blob
            for key, blob in data[account].items()
        }

    async def check_recovered(client, account):
        for key, blob in data[account].items():
            assert (await client.decrypt(ciphertext_blob=blob)).plaintext == key.encode()
            assert thief.read(blob) is None
            with pytest.raises(errors.KMSInvalidStateException):
                await client.decrypt(ciphertext_blob=thief.forge(key))

    roots = dict(for_all(lambda _: endpoints, range(ACCOUNTS), open_account).values())
    data = for_all(roots.get, roots, store_data)
    monkeypatch.setenv("KEYCLUSTER_APPROVALS", str(tmp_path / "approvals"))
    with company_provider(cli, region, monkeypatch) as provider, officers_at_work(tmp_path / "approvals") as approved:
        credentials, keys = applications(region, provider)
        cli.ok(f"region quorum set {' '.join(officer_options(tmp_path))}")
        monkeypatch.setenv("KEYCLUSTER_ENDPOINTS", "company.json")
        cli.ok("login --scope custody")
        with under_load(endpoints, credentials, keys) as (times, failures):
            time.sleep(2)
            stolen = next(node.id for node in region.nodes() if node.id != leadership()[0])
            thief = Thief(copy_of(region, stolen, tmp_path / "stolen"))
            assert sum(one.access_key_id.startswith("ASIA") for one in thief.credentials) == 3
            assert all(thief.read(blob) == key.encode() for one in data.values() for key, blob in one.items())
            assert all(found == {b"forged"} for found in for_all(roots.get, roots, accepts_forgery).values())

            operator(f"node remove {stolen} --stolen")
            operator("endpoints update")
            operator("theft lock-out --dry-run")
            operator("theft lock-out")
            operator("theft replace-roots --save-to roots")
            review = operator("theft status --json", status=1).partition('"Review": "')[2][:12]
            before = leadership()
            operator(rotation := f"theft rotate --reviewed {review}")
            assert leadership() == before
            roots = {account: read_endpoints(f"roots/{account}.json") for account in roots}
            data = for_all(roots.get, roots, re_encrypt)
            operator("theft disable-material --accept-risk recent-use")
            assert not is_doctor_satisfied(cli)
            operator("theft accept trail-review")
            operator(f"access-key create --account {OPERATORS} --operator --save safe.json")
            time.sleep(1)
    assert (len(seconds), len(approved)) == (10, 1 + 3)  # The first approval was for the quorum.
    began, ended = seconds[rotation]
    assert times[-1] > max(end for _, end in seconds.values())
    assert not [error for at, error in failures if at > began]
    cli.ok("theft status --endpoints safe.json")
    assert is_doctor_satisfied(cli, "--endpoints safe.json")

    for_all(roots.get, roots, check_recovered)
    safe = read_endpoints("safe.json")
    for stolen_credentials in thief.credentials:
        with (
            pytest.raises(errors.UnrecognizedClientException),
            SyncKeyClient(replace(safe, credentials=stolen_credentials)) as client,
        ):
            client.list_nodes()
    later = copy_of(region, next(node.id for node in region.nodes() if node.id != stolen), tmp_path / "later")
    assert not thief.materials_on(later)
    if IS_MEASURED:
        with capfd.disabled():
            print(*(f"\n{end - start:6.1f} s  {line}" for line, (start, end) in seconds.items()))
            calls = 2 * sum(began < at < ended for at in times)
            print(f"{calls:,} calls during the rotation; failures in the whole drill: {failures}")
