"""Contract 5 over a whole run: no plaintext key material in any file, log, process table or network traffic.

One node is `dev` itself. Two more join through proxies that capture their peer, native API and AWS API traffic. The
run's real secrets are then extracted with the seals, and everything is searched for them.
"""

import base64
import os
import re
import resource
import signal
import subprocess
import sys
import textwrap
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import trio
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509 import load_pem_x509_certificate

from keycluster import KeyClient
from keycluster.cluster.crypto.blob import BlobKey, BlobUnverified, StoreBlob, parse_blob
from keycluster.cluster.crypto.encryption_context import canonical_context
from keycluster.cluster.crypto.import_token import open_import_token, parse_import_token
from keycluster.cluster.key_specs import KEY_SPECS
from keycluster.cluster.wire.hsm_clusters import Hsm
from keycluster.node.common.system.environment import real_environment
from keycluster.node.hsm.tenant import read_known
from tests.support.key_material import material_of, prepared_import
from tests.support.paths import SUPPORT
from tests.support.region.capture import Tap
from tests.support.region.dev_region import DevRegion, Ports, dev_region
from tests.support.region.dug_out import Secrets, dig_out, files_of, keys_in_token, memory_of, process_tables
from tests.support.region.node_disk import NodeDisk
from tests.support.region.steady_load import until_serves

PLAINTEXT = b"a plaintext that only its owner and the node may see"
JOINED = ("n2", "n3")
READABLE = str(SUPPORT / "region/readable.py")


async def use_everything(region: DevRegion, secrets: Secrets, tapped_aws: int) -> None:
    """Calls every operation that creates, uses or returns key material, on both APIs of a tapped node."""
    async with KeyClient.from_endpoints(region.endpoints_file) as client:
        leader = str((await client.node_status()).leader)
        await client.at(leader).transfer_leadership(node_id="n2")
        for name in JOINED:
            node = client.at(name)
            key = (await node.create_key(description=f"made at {name}")).key_metadata.key_id
            sealed = await node.encrypt(key_id=key, plaintext=PLAINTEXT, encryption_context={"at": name})
            await node.rotate_key_on_demand(key_id=key)
            await node.decrypt(ciphertext_blob=sealed.ciphertext_blob, encryption_context={"at": name})
            await node.re_encrypt(
                ciphertext_blob=sealed.ciphertext_blob,
                source_encryption_context={"at": name},
                destination_key_id=key,
            )
            data_key = await node.generate_data_key(key_id=key, key_spec="AES_256")
            secrets.add(f"data key from {name}", data_key.plaintext or b"")
            secrets.add(f"random bytes from {name}", (await node.generate_random(number_of_bytes=32)).plaintext or b"")
            await node.generate_data_key_without_plaintext(key_id=key, key_spec="AES_256")
            await node.create_access_key(account="123456789012")
        await trio.to_thread.run_sync(_use_aws_api, region, secrets, tapped_aws, key)
    secrets.add("plaintext", PLAINTEXT)


async def use_key_pairs(region: DevRegion, secrets: Secrets) -> list[bytes]:
    """Creates, imports and uses private keys at a tapped node. Returns the import tokens."""
    tokens = []
    async with KeyClient.from_endpoints(region.endpoints_file) as client:
        node = client.at("n3")
        for spec, is_imported in (
            ("RSA_2048", False),
            ("RSA_2048", True),
            ("ECC_NIST_P521", False),
            ("ECC_NIST_EDWARDS25519", True),
            ("ML_DSA_65", False),
        ):
            if is_imported:
                given = await prepared_import(node, spec, "SIGN_VERIFY", material_of(spec))
                key = (await node.import_key_material(**given)).key_id
                tokens.append(given["import_token"])
            else:
                key = (await node.create_key(key_spec=spec, key_usage="SIGN_VERIFY")).key_metadata.key_id
            await node.sign(
                key_id=key, message=PLAINTEXT, signing_algorithm=KEY_SPECS[spec].algorithms["SIGN_VERIFY"][0]
            )
        key = (await node.create_key(key_spec="ML_KEM_768", key_usage="ENCAPSULATE_DECAPSULATE")).key_metadata.key_id
        secrets.add(
            "shared secret", (await node.encapsulate(key_id=key, encapsulation_algorithm="ML_KEM")).shared_secret
        )
        key = (await node.create_key()).key_metadata.key_id
        pair = await node.generate_data_key_pair(key_id=key, key_pair_spec="ECC_NIST_P256")
        secrets.add_private_key("private data key", pair.private_key_plaintext)
    return tokens


def add_wrapping_keys(secrets: Secrets, tokens: list[bytes]) -> None:
    for token in map(parse_import_token, tokens):
        named = token.blob.backing_key_id
        under = BlobKey(token.blob.key_id, named, secrets.by_name[f"import secret {named.hex()}"])
        secrets.add_private_key(f"wrapping key {named.hex()}", open_import_token(token, under).der)


def _use_aws_api(region: DevRegion, secrets: Secrets, port: int, key: str) -> None:
    kms = region.boto3(region.node("n2"), endpoint_url=f"http://127.0.0.1:{port}")
    data_key = kms.generate_data_key(KeyId=key, KeySpec="AES_256")
    assert kms.decrypt(CiphertextBlob=data_key["CiphertextBlob"])["Plaintext"] == data_key["Plaintext"]
    # This server is plain HTTP on loopback, so the data key may appear in its response, but nowhere else.
    secrets.add("data key by AWS's API", data_key["Plaintext"], allowed=("AWS API answers",))
    sealed = kms.encrypt(KeyId=key, Plaintext=b"another plaintext, seen at the AWS API alone")
    secrets.add("plaintext by AWS's API", b"another plaintext, seen at the AWS API alone", allowed=(
        "AWS API questions", "AWS API answers",
    ))  # fmt: skip
    kms.decrypt(CiphertextBlob=sealed["CiphertextBlob"])


@dataclass(frozen=True, slots=True)
class Tapped:
    """The ports of the proxies in front of a joining node."""

    ports: Ports
    aws: int


async def tapped(tap: Tap, name: str) -> Tapped:
    ports = Ports.free()
    peer = await tap.stand_before(f"{name} peer port", ports.peer)
    native = await tap.stand_before(f"{name} native API", ports.native)
    aws = await tap.stand_before(f"{name} AWS API", ports.aws)
    return Tapped(Ports(ports.peer, ports.native, ports.aws, peer_told=peer, native_told=native), aws)


@pytest.mark.cold_start
async def test_no_key_material_in_files_logs_process_tables_or_on_a_wire(tmp_path: Path) -> None:
    """The scan finds no real leak, and does find a planted one in every encoding."""
    secrets, places = Secrets(), {}
    with dev_region(tmp_path / "region", "--nodes", "1") as region:
        async with trio.open_nursery() as nursery:
            tap = Tap(nursery)
            ways = {name: await tapped(tap, name) for name in JOINED}
            for name, az in zip(JOINED, ("us-east-1b", "us-east-1c"), strict=True):
                await trio.to_thread.run_sync(partial(region.join_node, name, az, ports=ways[name].ports))
                await until_serves(region, name, role="voter")
            await use_everything(region, secrets, ways["n2"].aws)
            tokens = await use_key_pairs(region, secrets)
            pids = [node.pid for node in region.nodes()]
            places.update({f"running {name}": content for name, content in files_of(region.folder).items()})
            places.update(process_tables(pids))
            for name in JOINED:  # Includes their current WALs.
                await trio.to_thread.run_sync(region.kill_node, name)
            places.update({f"killed {name}": content for name, content in files_of(region.folder).items()})
            nursery.cancel_scope.cancel()
    places.update(files_of(region.folder))
    log = region.folder.with_suffix(".log")
    places[f"file: {log}"] = log.read_bytes()
    wire = tap.said()
    places.update(wire)
    dig_out(secrets, [_copy(region, name, tmp_path) for name in ("n1", *JOINED)])
    add_wrapping_keys(secrets, tokens)
    assert len(secrets.private_keys) == 9
    kinds = {name.split(" ")[0] for name in secrets.by_name}
    assert {"domain", "purpose", "backing", "peer", "client", "secret", "data"} <= kinds
    assert all(wire[f"wire: {name} {port} {side}"] for name in JOINED for port in ("peer port", "native API")
               for side in ("questions", "answers"))  # fmt: skip
    assert secrets.found_in(places) == []
    # The search works: it finds the permitted data keys in the AWS API's responses, once for each of two operations.
    said = wire["wire: n2 AWS API answers"]
    assert said.count(base64.b64encode(secrets.by_name["data key by AWS's API"])) == 2
    planted = plant(secrets, region.node_folder("n2") / "node.log")
    print(
        f"\n{len(secrets.by_name)} secrets in {len(places)} places, {sum(map(len, places.values())):,} bytes, of which "
        f"{sum(map(len, wire.values())):,} on {len(wire)} wires: none found; {planted} planted leaks: all found"
    )


def _copy(region: DevRegion, name: str, place: Path) -> NodeDisk:
    return NodeDisk.of(region.node_folder(name)).copy_to(place / f"copy of {name}")


def plant(secrets: Secrets, log: Path) -> int:
    """Writes each backing and private key to a node's log in each encoding, and checks that the scan finds it."""
    clean, planted = log.read_bytes(), 0
    backing_keys = {name: secret for name, secret in secrets.by_name.items() if name.startswith("backing key")}
    for name, secret in (backing_keys | secrets.private_keys).items():
        written = [
            secret, secret.hex().encode(), base64.b64encode(secret), base64.urlsafe_b64encode(b"before" + secret),
            repr(secret).encode(), textwrap.fill(base64.b64encode(secret).decode(), 64).encode(),
        ]  # fmt: skip
        for form in written:
            log.write_bytes(clean + b"2026-01-01T00:00:00Z key=" + form + b"\n")
            assert secrets.found_in({f"file: {log}": log.read_bytes()}) == [f"{name} in file: {log}"]
            planted += 1
    log.write_bytes(clean)
    assert planted > 0
    return planted


@pytest.mark.cold_start
async def test_a_kms_node_never_has_a_store_key(tmp_path: Path) -> None:
    """The key isn't in the node's memory, files or traffic, although the same search finds it once it is put in a
    description. The node's disk and seal can decrypt ciphertexts of the region's own keys, but not of the store's key.
    """
    region = DevRegion(tmp_path / "region", "--nodes", "1", "--hsm", "2", program=[READABLE])
    try:
        await trio.to_thread.run_sync(region.start)
        [node] = region.nodes()
        async with trio.open_nursery() as nursery:
            tap = Tap(nursery)
            aws = await tap.stand_before("AWS API", int(node.aws.rpartition(":")[2]))
            store = await _tap_hsms(region, tap)
            kms = region.boto3(node, endpoint_url=f"http://127.0.0.1:{aws}")
            own_key, own_blob = await trio.to_thread.run_sync(_use_new_key, kms, {})
            in_store = {"Origin": "AWS_CLOUDHSM", "CustomKeyStoreId": store}
            _, store_blob = await trio.to_thread.run_sync(_use_new_key, kms, in_store)
            [store_key], [same] = (keys_in_token(region.folder / "hsm" / name) for name in ("hsm1", "hsm2"))
            assert store_key == same
            secrets = Secrets()
            secrets.add("store key", store_key)

            def found() -> list[str]:
                wire = tap.said()
                assert all(wire[f"wire: {name} {side}"] for name in ("AWS API", "hsm1", "hsm2")
                           for side in ("questions", "answers"))  # fmt: skip
                return secrets.found_in({"memory": memory_of(node.pid), **files_of(region.folder), **wire})

            assert found() == []
            leak = partial(kms.update_key_description, KeyId=own_key, Description=store_key.hex())
            await trio.to_thread.run_sync(leak)
            kinds = {re.sub(r".*(memory|wire|log\.db|state\.db).*", r"\1", place) for place in found()}
            assert kinds >= {"memory", "wire", "log.db", "state.db"}
            await trio.to_thread.run_sync(partial(kms.disconnect_custom_key_store, CustomKeyStoreId=store))
            nursery.cancel_scope.cancel()
    finally:
        region.stop()
    dig_out(dug := Secrets(), [_copy(region, "n1", tmp_path)])
    assert {"client", "kmsuser's", "backing"} <= {name.split(" ")[0] for name in dug.by_name}
    assert [name.split(" ")[0] for name in opened_by(dug, own_blob)] == ["backing"]
    assert opened_by(dug, store_blob) == []
    assert opened_by(secrets, store_blob) == ["store key"]
    print(f"\n{len(dug.by_name)} secrets of the KMS node: one opens its own key's ciphertext, none the store key's")


async def _tap_hsms(region: DevRegion, tap: Tap) -> str:
    """Routes the KMS node's HSM connections through proxies. Returns the store's id."""
    hsm = region.read()["hsm"]
    tenant = Path(hsm["trust_anchor_file"]).parent
    members = [
        Hsm(
            node_id=member.node,
            az=member.az,
            address=f"127.0.0.1:{await tap.stand_before(member.node, int(member.address.rpartition(':')[2]))}",
            identity_key=member.identity_key,
        )
        for member in read_known(tenant, disk=real_environment().disk).members
    ]
    anchor = load_pem_x509_certificate((tenant / "ca.pem").read_bytes()).public_bytes(Encoding.DER)
    async with KeyClient.from_endpoints(region.endpoints_file) as client:
        await client.register_hsm_cluster(cluster_id=hsm["cluster_id"], trust_anchor=anchor, hsms=members)
    return str(hsm["custom_key_store_id"])


def _use_new_key(kms: Any, kind: dict[str, str]) -> tuple[str, bytes]:
    """Returns the key's id, and `PLAINTEXT` encrypted under it."""
    key = kms.create_key(**kind)["KeyMetadata"]["KeyId"]
    data_key = kms.generate_data_key(KeyId=key, KeySpec="AES_256")
    assert kms.decrypt(CiphertextBlob=data_key["CiphertextBlob"])["Plaintext"] == data_key["Plaintext"]
    return key, kms.encrypt(KeyId=key, Plaintext=PLAINTEXT)["CiphertextBlob"]


def opened_by(secrets: Secrets, whole: bytes) -> list[str]:
    """Tries every secret as this blob's key, and returns the names of those that work."""
    blob, found = parse_blob(whole), []
    for name, secret in secrets.by_name.items():
        with suppress(ValueError, InvalidTag, BlobUnverified):
            if isinstance(blob, StoreBlob):
                additional = blob.header + canonical_context({})
                plaintext = AESGCM(secret).decrypt(blob.sealed[:12], blob.sealed[12:], additional)
            else:
                plaintext = BlobKey(blob.key_id, blob.backing_key_id, secret).decrypt(blob, canonical_context({}))
            assert plaintext == PLAINTEXT
            found.append(name)
    return found


ABORTS = "import os, resource; resource.setrlimit(resource.RLIMIT_CORE, (-1, -1)); os.abort()"


@pytest.mark.nightly
def test_a_node_leaves_no_core_dump(tmp_path: Path) -> None:
    """Its core limit is 0. Even if root lifts the limit, an aborting node leaves no dump."""
    with dev_region(tmp_path / "region") as region:
        for node in region.nodes():
            limits = Path(f"/proc/{node.pid}/limits").read_text()
            line = next(line for line in limits.splitlines() if line.startswith("Max core file size"))
            assert line.split()[4:6] == ["0", "0"]
        region.kill_node("n3")
        run = region.run_node("n3")
        while "node is up" not in run.text:
            assert run.process.poll() is None, run.text
        lifted = _lift_core_limit(run.process.pid)
        run.process.send_signal(signal.SIGABRT)
        assert _end_code(run.process) == os.CLD_KILLED
        assert list(region.node_folder("n3").glob("core*")) == []
    control = subprocess.Popen([sys.executable, "-c", ABORTS], cwd=tmp_path)
    would_dump = _end_code(control) == os.CLD_DUMPED
    print(f"\nno core dump of a node; limit lifted: {lifted}; another process would have left one: {would_dump}")


@pytest.mark.cold_start
def test_the_process_that_checks_a_private_key_leaves_no_core_dump(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "keycluster.node.kms.serving.private_key_check"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, cwd=tmp_path) as process:
        process.stdin.write(bytes(1 << 20))  # More than a pipe holds, so the process has begun to read.
        process.stdin.flush()
        assert re.search(r"Max core file size +0 +0 ", Path(f"/proc/{process.pid}/limits").read_text())
        _lift_core_limit(process.pid)
        process.send_signal(signal.SIGABRT)
        assert _end_code(process) == os.CLD_KILLED


def _lift_core_limit(pid: int) -> bool:
    try:
        resource.prlimit(pid, resource.RLIMIT_CORE, (resource.RLIM_INFINITY, resource.RLIM_INFINITY))
    except PermissionError:
        return False  # Only root may lift the limit, so it stays 0.
    return True


def _end_code(process: subprocess.Popen[bytes]) -> int:
    """Returns the kernel's exit code: CLD_KILLED, or CLD_DUMPED after a core dump."""
    ended = os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOWAIT)
    process.wait()
    assert ended is not None
    return ended.si_code
