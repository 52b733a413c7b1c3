"""Stores one of everything that region version 2 added, and prints it as `Features` (tests/support/stored/features.py).

Like `fill.py`, it is run by the release's own interpreter and can't import from `tests`. It uses an account of its own,
so that the lists of keys in the manifest stay complete.
"""

import asyncio
import base64
import json
import os
import subprocess
import sys
from dataclasses import replace
from pathlib import Path
from typing import Any

from cryptography.hazmat.primitives.asymmetric import rsa
from kmip.core import enums
from kmip.pie.client import ProxyKmipClient

from keycluster import Credentials, Endpoints, KeyClient, errors
from keycluster.client.endpoints import read_endpoints

ACCOUNT, GUEST = "777788889999", "444455556666"
MESSAGE = b"stored by a release"
ISSUER = "https://issuer.example.net"
DEADLINE_S = 30


def policy(*statements: dict[str, Any]) -> str:
    return json.dumps({"Version": "2012-10-17", "Statement": statements})


def allow(action: str, **elements: Any) -> dict[str, Any]:
    return {"Effect": "Allow", "Action": action, **elements}


def keycluster(*words: str | Path) -> None:
    subprocess.run([sys.executable, "-m", "keycluster", *words], check=True, stdout=subprocess.DEVNULL)


async def new_key(client: KeyClient, **arguments: Any) -> str:
    return (await client.create_key(**arguments)).key_metadata.arn


async def encrypt(client: KeyClient, key: str, **arguments: Any) -> bytes:
    return (await client.encrypt(key_id=key, plaintext=MESSAGE, **arguments)).ciphertext_blob


async def fill_key_kinds(client: KeyClient, access: tuple[str | Path, ...]) -> dict[str, Any]:
    signatures = []
    for spec, algorithm in (
        ("RSA_2048", "RSASSA_PSS_SHA_256"),
        ("ECC_NIST_P256", "ECDSA_SHA_256"),
        ("ML_DSA_44", "ML_DSA_SHAKE_256"),
    ):
        key = await new_key(client, key_spec=spec, key_usage="SIGN_VERIFY")
        signed = await client.sign(key_id=key, message=MESSAGE, signing_algorithm=algorithm)
        signatures.append({"key": key, "algorithm": algorithm, "output": signed.signature})
    mac_key = await new_key(client, key_spec="HMAC_256", key_usage="GENERATE_VERIFY_MAC")
    mac = await client.generate_mac(key_id=mac_key, message=MESSAGE, mac_algorithm="HMAC_SHA_256")
    pair, oaep = await new_key(client, key_spec="RSA_2048", key_usage="ENCRYPT_DECRYPT"), "RSAES_OAEP_SHA_256"
    imported = await new_key(client, origin="EXTERNAL")
    Path("material").write_bytes(os.urandom(32))
    keycluster("key", "import", *access, "--encoding", "raw", "--expires", "never", imported, "material")
    return {
        "signatures": signatures,
        "mac": {"key": mac_key, "algorithm": "HMAC_SHA_256", "output": mac.mac},
        "ciphertexts": [
            {"key": pair, "algorithm": oaep, "output": await encrypt(client, pair, encryption_algorithm=oaep)},
            {"key": imported, "algorithm": "SYMMETRIC_DEFAULT", "output": await encrypt(client, imported)},
        ],
    }


async def fill_permissions(client: KeyClient, endpoints: Endpoints) -> dict[str, Any]:
    """The user may use one key by its own policy and one by a grant; the guest may use the first by the key policy."""
    user = (await client.iam.create_user(user_name="alice")).user.arn
    shared = await new_key(
        client,
        policy=policy(
            allow("kms:*", Principal={"AWS": ACCOUNT}, Resource="*"),
            allow("kms:Decrypt", Principal={"AWS": GUEST}, Resource="*"),
        ),
    )
    granted = await new_key(client)
    await client.iam.put_user_policy(
        user_name="alice", policy_name="orders", policy_document=policy(allow("kms:Decrypt", Resource=shared))
    )
    await client.create_grant(key_id=granted, grantee_principal=user, retiring_principal=user, operations=["Decrypt"])
    trust = policy(allow("sts:AssumeRole", Principal={"AWS": user}))
    role = (await client.iam.create_role(role_name="reader", assume_role_policy_document=trust)).role.arn
    await client.iam.put_role_policy(
        role_name="reader", policy_name="all", policy_document=policy(allow("kms:Decrypt", Resource="*"))
    )
    access_key = (await client.iam.create_access_key(user_name="alice")).access_key
    credentials = Credentials(access_key.access_key_id, access_key.secret_access_key)
    async with KeyClient(replace(endpoints, credentials=credentials)) as alice:
        await alice.sts.assume_role(role_arn=role, role_session_name="stored")
    return {
        "user": {"access_key_id": access_key.access_key_id, "secret": access_key.secret_access_key},
        "role": role,
        "shared": await encrypt(client, shared),
        "granted": await encrypt(client, granted),
    }


async def fill_region(operator: KeyClient, client: KeyClient) -> None:
    modulus = rsa.generate_private_key(65537, 2048).public_key().public_numbers().n.to_bytes(256)
    key = {"kty": "RSA", "kid": "1", "e": "AQAB", "n": base64.urlsafe_b64encode(modulus).rstrip(b"=").decode()}
    await operator.register_issuer(
        url=ISSUER, audiences=["sts.amazonaws.com"], keys=json.dumps({"keys": [key]}).encode()
    )
    await operator.register_service(name="objects")
    await client.iam.create_service_linked_role(aws_service_name="objects.amazonaws.com")
    await operator.set_account_quota(account=ACCOUNT, keys_max=1234)


async def fill_key_store(client: KeyClient, cluster: dict[str, str]) -> dict[str, Any]:
    created = await client.create_custom_key_store(
        custom_key_store_name="stored",
        cloud_hsm_cluster_id=cluster["ClusterId"],
        trust_anchor_certificate=Path("hsm/client/ca.pem").read_text(),
        key_store_password=cluster["Password"],
    )
    store = created.custom_key_store_id
    await client.connect_custom_key_store(custom_key_store_id=store)
    async with asyncio.timeout(DEADLINE_S):
        while True:
            try:
                key = await new_key(client, origin="AWS_CLOUDHSM", custom_key_store_id=store)
                return {"key": key, "algorithm": "SYMMETRIC_DEFAULT", "output": await encrypt(client, key)}
            except errors.KmsError:  # It is still connecting.
                await asyncio.sleep(0.5)


def fill_kmip(address: str) -> dict[str, Any]:
    host, port = address.split(":")
    files = {"cert": "hsm/client/client.pem", "key": "hsm/client/client.key", "ca": "hsm/client/ca.pem"}
    with ProxyKmipClient(hostname=host, port=int(port), ssl_version="PROTOCOL_TLSv1_2", **files) as client:
        kept, destroyed = (client.create(enums.CryptographicAlgorithm.AES, 256, name=name) for name in ("kept", "gone"))
        client.destroy(destroyed)
        return {"kmip_object": kept, "kmip_material": client.get(kept).value, "kmip_destroyed": destroyed}


async def fill(file: Path, cluster: dict[str, str], kmip: str) -> dict[str, Any]:
    endpoints = read_endpoints(file)
    async with KeyClient(endpoints, timeout=DEADLINE_S) as operator:
        root = await operator.create_access_key(account=ACCOUNT)
        secret = {"access_key_id": root.access_key_id, "secret_access_key": root.secret_access_key}
        Path("root.json").write_text(json.dumps(json.loads(file.read_text()) | secret))
        access = ("--endpoints", "root.json")
        keycluster("hsm", "register", "--tenant", "hsm/tenant", "--passphrase-file", "hsm/passphrase", *access)
        async with KeyClient(replace(endpoints, credentials=Credentials(**secret)), timeout=DEADLINE_S) as client:
            await fill_region(operator, client)
            return (
                {"root": {"access_key_id": root.access_key_id, "secret": root.secret_access_key}}
                | await fill_key_kinds(client, access)
                | await fill_permissions(client, endpoints)
                | {"in_hsm": await fill_key_store(client, cluster)}
                | fill_kmip(kmip)
            )


if __name__ == "__main__":
    features = asyncio.run(fill(Path(sys.argv[1]), json.loads(Path(sys.argv[2]).read_text()), sys.argv[3]))
    print(json.dumps(features, default=lambda content: base64.b64encode(content).decode(), indent=1))
