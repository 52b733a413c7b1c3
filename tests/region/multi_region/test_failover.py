"""Applications fail over between two separately founded regions, and `key check-failover` says whether they can."""

import json
import re
from dataclasses import replace

import msgspec
import pytest

from keycluster import SyncKeyClient, errors
from keycluster.client import failover
from keycluster.cluster.wire import operations as wire
from tests.support.full import FULL
from tests.support.node.common.seals import SECRETS, sealed_node, secrets_in
from tests.support.region.application_load import application_load
from tests.support.region.cli_shell import CommandLine
from tests.support.region.kms_plugin import kms_plugin
from tests.support.region.two_sites import ACCOUNT, EAST, WEST, replicated_key, two_sites
from tests.support.usual_requests import kind_for, usual_request

pytestmark = pytest.mark.product_timing


@pytest.fixture(scope="module")
def sites(tmp_path_factory):
    with two_sites(tmp_path_factory.mktemp("sites")) as both:
        yield both


def client_of(sites, user, *actions):
    first, second = (site.user(user, *actions) for site in sites)
    return SyncKeyClient(first, failover_regions=[second])


def asking(client):
    def ask(operation, **fields):
        request = msgspec.convert(fields, getattr(wire, f"{operation}Request"))
        method = getattr(client, re.sub(r"\B([A-Z])", r"_\1", operation).lower())
        return msgspec.to_builtins(method(**msgspec.structs.asdict(request)), builtin_types=(bytes,))

    return ask


def test_no_call_fails_while_a_region_loses_its_quorum_returns_and_is_destroyed(tmp_path):
    with two_sites(tmp_path, east_nodes=3 if FULL else 1) as (east, west):
        replicated_key(east, west, "alias/app")
        client = client_of((east, west), "app", "Encrypt", "Decrypt", "GenerateDataKey")
        with client, application_load(client, "alias/app") as load:
            load.wait_until_served_by(EAST)
            with east.outage():
                load.wait_until_served_by(WEST)
            load.wait_until_served_by(EAST)
            east.destroy()
            load.wait_until_served_by(WEST)


def test_every_cryptographic_call_works_for_a_client_that_starts_during_an_outage(sites):
    east, west = sites
    requests = []
    for operation in sorted(failover.KEY_FIELDS.keys() - {"GenerateRandom", "ReEncrypt"}):
        kind = kind_for(operation)
        key = replicated_key(east, west, key_spec=kind["KeySpec"], key_usage=kind["KeyUsage"])
        requests.append((operation, usual_request(asking(east.admin), operation, key)))
    key = replicated_key(east, west, "alias/every")
    blob = east.admin.encrypt(key_id=key, plaintext=b"x").ciphertext_blob
    grant = east.admin.create_grant(
        key_id=key, grantee_principal=f"arn:aws:iam::{ACCOUNT}:root", operations=["Decrypt"]
    )
    requests += [
        ("Decrypt", {"CiphertextBlob": blob, "GrantTokens": [grant.grant_token]}),
        ("ReEncrypt", {"CiphertextBlob": blob, "DestinationKeyId": f"arn:aws:kms:{EAST}:{ACCOUNT}:alias/every"}),
        ("ReEncrypt", {"CiphertextBlob": blob, "SourceKeyId": key, "DestinationKeyId": key.rpartition("/")[2]}),
    ]
    client = client_of(sites, "every", "*")
    with east.outage(), client:
        for operation, request in requests:
            assert WEST in asking(client)(operation, **request)["KeyId"]
        assert len(client.generate_random(number_of_bytes=8).plaintext) == 8
        with pytest.raises(errors.NodesUnreachable):
            client.disable_key(key_id=key, timeout=0.1)


def test_refusals_never_fail_over_not_even_in_a_later_outage(sites):
    east, west = sites
    disabled, enabled = replicated_key(east, west, "alias/disabled"), replicated_key(east, west)
    blob = east.admin.encrypt(key_id=disabled, plaintext=b"x").ciphertext_blob
    with client_of(sites, "refused", "*") as client, client_of(sites, "revoked", "*") as revoked:

        def encrypt(key, tenant="good", client=client, timeout=None):
            return client.encrypt(key_id=key, plaintext=b"x", encryption_context={"tenant": tenant}, timeout=timeout)

        east.allow("refused", "*", Condition={"StringNotEquals": {"kms:EncryptionContext:tenant": "bad"}})
        [access_key] = east.admin.iam.list_access_keys(user_name="revoked").access_key_metadata
        east.admin.iam.delete_access_key(user_name="revoked", access_key_id=access_key.access_key_id)
        for key, name in ((disabled, "alias/disabled"), (enabled, enabled)):
            east.admin.disable_key(key_id=key)
            with pytest.raises(errors.DisabledException):
                encrypt(name)
        east.admin.enable_key(key_id=enabled)
        assert encrypt(enabled.replace(EAST, WEST)).key_id == enabled
        with pytest.raises(errors.AccessDeniedException):
            encrypt(enabled, "bad")
        with pytest.raises(errors.UnrecognizedClientException):
            encrypt(enabled, client=revoked)
        with east.outage():
            assert WEST in encrypt(enabled).key_id
            for code, call in (
                ("Disabled", lambda: encrypt("alias/disabled", timeout=0.2)),
                ("Disabled", lambda: client.decrypt(ciphertext_blob=blob, timeout=0.2)),
                ("AccessDenied", lambda: encrypt(enabled, "bad", timeout=0.2)),
                ("UnrecognizedClient", lambda: encrypt(enabled, client=revoked, timeout=0.2)),
            ):
                with pytest.raises(errors.KeyClientError, match=f"no failover: .* {code}"):
                    call()


def test_plugin_decrypts_with_a_replica(sites):
    east, west = sites
    key = replicated_key(east, west)
    with kms_plugin("--endpoints", east.file, "--key", key) as plugin:
        stored = plugin.call("Encrypt", plaintext=b"data key")
    with kms_plugin("--endpoints", west.file, "--key", key) as plugin:
        assert plugin.call("Decrypt", ciphertext=stored.ciphertext, key_id=stored.key_id).plaintext == b"data key"
        assert plugin.call("Status").key_id == stored.key_id.replace(EAST, WEST)


def test_seal_opens_with_a_replica(sites, tmp_path):
    east, west = sites
    key = replicated_key(east, west).replace(EAST, WEST)
    config = sealed_node(tmp_path, f'[seal]\nkind = "kms"\nkey = "{key}"\nendpoints = "{west.file}"\n')
    west.admin.disable_key(key_id=key)
    assert secrets_in(replace(config, seal=replace(config.seal, region=EAST, endpoints=east.file))) == SECRETS


def test_check_names_each_problem_until_the_application_is_ready(sites, tmp_path, capfd, monkeypatch):
    east, west = sites
    cli = CommandLine(east.dev, tmp_path, capfd, monkeypatch)
    east.user("checked", "GenerateDataKey", "Decrypt")
    west.user("checked", "ListKeys")
    command = f"key check-failover --endpoints {east.file_of('checked')} --failover-endpoints {west.file_of('checked')}"

    def problems(arguments="alias/checked"):
        status, printed, _ = cli.run(f"{command} {arguments} --json")
        found = json.loads(printed)["Problems"]
        assert status == bool(found)
        return [(problem["Region"], problem["Kind"]) for problem in found]

    key = cli.ok("key create --multi-region --alias alias/checked")
    assert problems() == [(WEST, "alias"), (WEST, "replica")]
    cli.ok(f"key replicate {key} {WEST}")
    assert problems() == [(WEST, "alias"), (WEST, "permission"), (WEST, "permission")]
    assert f"{WEST}: missing permission kms:GenerateDataKey" in cli.run(f"{command} {key}")[1]
    west.allow("checked", "GenerateDataKey", "Decrypt")
    cli.ok(f"key create --multi-region --alias alias/checked --endpoints {west.file}")
    assert problems() == [(WEST, "alias")]
    west.admin.update_alias(alias_name="alias/checked", target_key_id=key)
    assert f"{WEST}: can call Decrypt, GenerateDataKey" in cli.ok(f"{command} alias/checked")
    west.admin.disable_key(key_id=key)
    assert problems() == [(WEST, "key")]
    assert (EAST, "key") in problems(cli.ok("key create"))

    for site in sites:
        site.allow("checked", "*")
    for spec, usage, algorithm in (
        ("ECC_NIST_P256", "SIGN_VERIFY", "ECDSA_SHA_256"),
        ("HMAC_256", "GENERATE_VERIFY_MAC", "HMAC_SHA_256"),
        ("RSA_2048", "ENCRYPT_DECRYPT", "RSAES_OAEP_SHA_256"),
    ):
        other = replicated_key(east, west, key_spec=spec, key_usage=usage)
        assert problems(f"{other} --algorithm {algorithm}") == []
        assert "give its --algorithm" in cli.run(f"{command} {other}")[1]

    for field, kind in (("access_key_id", "credentials"), ("ca_file", "unavailable")):
        west.file_of("checked").write_text(json.dumps(west.dev.read() | {field: east.dev.read()[field]}))
        assert problems() == [(WEST, kind)]
    assert "no region other than" in cli.fails(f"key check-failover {key} --failover-endpoints {east.file}")
