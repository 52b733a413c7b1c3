"""Key pairs, HMAC keys and imported material on real processes."""

import os
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from statistics import quantiles

import pytest
import trio

from keycluster import KeyClient, errors
from tests.support.key_material import material_of, prepared_import
from tests.support.region.dev_region import DevRegion, rounds

NODES = ("n1", "n2", "n3")
PSS, OAEP = "RSASSA_PSS_SHA_256", "RSAES_OAEP_SHA_256"
MEASURES = bool(os.environ.get("KEYCLUSTER_MEASURE"))


async def new_key(client: KeyClient, spec: str, usage: str) -> str:
    return (await client.create_key(key_spec=spec, key_usage=usage, timeout=60)).key_metadata.key_id


async def everywhere(client: KeyClient, method: str, members: dict, outcomes: Counter) -> None:
    async def at(node: str) -> None:
        try:
            await getattr(client.at(node), method)(**members)
            outcomes["success"] += 1
        except errors.KmsError as refusal:
            outcomes[refusal.code] += 1

    async with trio.open_nursery() as nursery:
        for node in NODES:
            nursery.start_soon(at, node)


@pytest.mark.timeout(900)
async def test_a_disabled_key_of_any_kind_works_nowhere(region: DevRegion) -> None:
    count, off, on = rounds(1000, 12), Counter(), Counter()
    async with KeyClient.from_endpoints(region.endpoints_file) as client:
        rsa, ecdh = (
            await new_key(client, "RSA_2048", "ENCRYPT_DECRYPT"),
            await new_key(client, "ECC_NIST_P384", "KEY_AGREEMENT"),
        )
        ciphertext = (await client.encrypt(key_id=rsa, plaintext=b"x", encryption_algorithm=OAEP)).ciphertext_blob
        peer = (await client.get_public_key(key_id=ecdh)).public_key
        uses = [
            (rsa, "decrypt", {"ciphertext_blob": ciphertext, "encryption_algorithm": OAEP}),
            (ecdh, "derive_shared_secret", {"public_key": peer, "key_agreement_algorithm": "ECDH"}),
            (
                await new_key(client, "ML_KEM_768", "ENCAPSULATE_DECAPSULATE"),
                "encapsulate",
                {"encapsulation_algorithm": "ML_KEM"},
            ),
            (
                await new_key(client, "HMAC_256", "GENERATE_VERIFY_MAC"),
                "generate_mac",
                {"message": b"x", "mac_algorithm": "HMAC_SHA_256"},
            ),
        ]
        for spec, algorithm in (("ECC_NIST_EDWARDS25519", "ED25519_SHA_512"), ("ML_DSA_44", "ML_DSA_SHAKE_256")):
            uses.append(
                (await new_key(client, spec, "SIGN_VERIFY"), "sign", {"message": b"x", "signing_algorithm": algorithm})
            )
        for number in range(count):
            key, method, members = uses[number % len(uses)]
            node = client.at(NODES[number // len(uses) % 3])
            await node.disable_key(key_id=key)
            await everywhere(client, method, {"key_id": key, **members}, off)
            await node.enable_key(key_id=key)
            await everywhere(client, method, {"key_id": key, **members}, on)
    print(f"\n{count} rounds at 3 nodes: disabled {dict(off)}, enabled {dict(on)}")
    assert (off, on) == ({"DisabledException": 3 * count}, {"success": 3 * count})


@pytest.mark.timeout(900)
async def test_deleted_material_works_nowhere_and_any_node_takes_the_token(region: DevRegion) -> None:
    count, off, on = rounds(1000, 12), Counter(), Counter()
    kinds = [
        ("SYMMETRIC_DEFAULT", "ENCRYPT_DECRYPT", "encrypt", {"plaintext": b"x"}),
        ("HMAC_256", "GENERATE_VERIFY_MAC", "generate_mac", {"message": b"x", "mac_algorithm": "HMAC_SHA_256"}),
        ("RSA_2048", "SIGN_VERIFY", "sign", {"message": b"x", "signing_algorithm": PSS}),
    ]
    async with KeyClient.from_endpoints(region.endpoints_file) as client:
        uses = [(await prepared_import(client, spec, usage, material_of(spec)), *use) for spec, usage, *use in kinds]
        for number in range(count):
            given, method, members = uses[number % 2 if number % 10 else 2]  # A private key's import takes long.
            members = {"key_id": given["key_id"], **members}
            await client.at(NODES[number % 3]).import_key_material(**given)
            await everywhere(client, method, members, on)
            await client.at(NODES[number // 3 % 3]).delete_imported_key_material(key_id=given["key_id"])
            await everywhere(client, method, members, off)
    print(f"\n{count} rounds at 3 nodes: deleted {dict(off)}, imported {dict(on)}")
    assert (off, on) == ({"KMSInvalidStateException": 3 * count}, {"success": 3 * count})


async def repeat(count: int, at_once: int, call: Callable[[], Awaitable[object]]) -> None:
    left = iter(range(count))

    async def caller() -> None:
        for _ in left:
            await call()

    async with trio.open_nursery() as nursery:
        for _ in range(at_once):
            nursery.start_soon(caller)


@pytest.mark.timeout(900)
@pytest.mark.nightly
async def test_the_leader_stays_free_for_others_while_an_account_keeps_it_busy_with_rsa(region, tmp_path) -> None:
    """Timings are checked only with KEYCLUSTER_MEASURE=1, on an idle machine."""
    turns, keys, signatures = (5, 20, 2000) if MEASURES else (1, 2, 100)
    file, at_region = tmp_path / "other.json", ("--endpoints", str(region.endpoints_file))
    assert (
        region.command("access-key", "create", *at_region, "--account", "333333333333", "--save", str(file)).returncode
        == 0
    )
    alone, beside, material = [], [], material_of("RSA_4096")
    async with KeyClient.from_endpoints(region.endpoints_file) as client, KeyClient.from_endpoints(file) as others:
        before, logged = await client.node_status(), lapses(region)
        busy, other = client.at(before.leader), others.at(before.leader)
        own = (await other.create_key()).key_metadata.key_id
        given = await prepared_import(busy, "RSA_4096", "SIGN_VERIFY", material)

        async def encrypt(taken: list[float]) -> None:
            while True:
                began = time.perf_counter()
                await other.encrypt(key_id=own, plaintext=bytes(1024))
                taken.append(time.perf_counter() - began)
                await trio.sleep(0.005)

        for _ in range(turns):
            with trio.move_on_after(4 if MEASURES else 0.3):
                await encrypt(alone)
            async with trio.open_nursery() as measuring:
                measuring.start_soon(encrypt, beside)
                await busy.import_key_material(**given, timeout=60)
                async with trio.open_nursery() as load:
                    load.start_soon(repeat, keys, 4, lambda: new_key(busy, "RSA_4096", "SIGN_VERIFY"))
                    load.start_soon(
                        repeat,
                        signatures,
                        32,
                        lambda: busy.sign(key_id=given["key_id"], message=b"x", signing_algorithm=PSS),
                    )
                measuring.cancel_scope.cancel()
        after = await client.node_status()
    quiet, loaded = (1000 * quantiles(taken, n=100)[98] for taken in (alone, beside))
    print(
        f"\nEncrypt, 99th percentile: {quiet:.2f} ms alone, {loaded:.2f} ms beside {turns * keys} new RSA-4096 keys "
        f"and {turns * signatures:,} signatures; the longest {1000 * max(beside):.0f} ms"
    )
    assert (after.term, lapses(region)) == (before.term, logged)
    assert not MEASURES or loaded < 3 * quiet


def lapses(region: DevRegion) -> int:
    logs = list(region.folder.rglob("node.log"))
    assert len(logs) == len(NODES)
    return sum(log.read_text().count("not serving") for log in logs)
