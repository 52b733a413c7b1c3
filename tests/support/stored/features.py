"""Checks the data stored by `tests/stored/fill_features.py`: key pairs, imported material, permissions, and the keys of
an HSM cluster."""

from dataclasses import replace
from typing import Final

import msgspec
import pytest
import trio
from cryptography import x509
from cryptography.hazmat.primitives.serialization import load_pem_public_key
from kmip.pie.client import ProxyKmipClient
from kmip.pie.exceptions import KmipOperationFailure

from keycluster import Credentials, Endpoints, KeyClient, errors
from keycluster.node.hsm.config import load_hsm_config
from tests.support.stored.stored_region import CRYPTO_USER, CUSTODY, FEATURES, HSM, KEYCLUSTER, StoredRegion

MESSAGE: Final = b"stored by a release"
ACCOUNT: Final = "777788889999"
GUEST: Final = "444455556666"
UNDELIVERED_CONTEXT: Final = {"record": "left in the spool"}
"""The encryption context of the last call before the nodes were stopped."""
TIMEOUT_S: Final = 30.0


class AccessKey(msgspec.Struct, frozen=True):
    access_key_id: str
    secret: str


class Output(msgspec.Struct, frozen=True):
    """A signature, MAC or ciphertext of `MESSAGE`."""

    key: str
    algorithm: str
    output: bytes


class Features(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    root: AccessKey
    user: AccessKey
    role: str
    signatures: tuple[Output, ...]
    mac: Output
    ciphertexts: tuple[Output, ...]
    shared: bytes  # The user may decrypt this by its policy, and `GUEST` by the key policy.
    granted: bytes  # The user may decrypt this by a grant.
    in_hsm: Output
    kmip_object: str
    kmip_material: bytes
    kmip_destroyed: str


def features_of(region: StoredRegion) -> Features:
    return msgspec.json.decode((region.folder / FEATURES).read_bytes(), type=Features)


def client_of(endpoints: Endpoints, access_key_id: str, secret: str) -> KeyClient:
    return KeyClient(replace(endpoints, credentials=Credentials(access_key_id, secret)), timeout=TIMEOUT_S)


async def check_key_kinds(endpoints: Endpoints, features: Features) -> None:
    async with client_of(endpoints, features.root.access_key_id, features.root.secret) as root:
        for signed in features.signatures:
            verified = await root.verify(
                key_id=signed.key, message=MESSAGE, signature=signed.output, signing_algorithm=signed.algorithm
            )
            assert verified.signature_valid
            await root.sign(key_id=signed.key, message=MESSAGE, signing_algorithm=signed.algorithm)
        mac = features.mac
        assert (await root.generate_mac(key_id=mac.key, message=MESSAGE, mac_algorithm=mac.algorithm)).mac == mac.output
        for sealed in features.ciphertexts:
            opened = await root.decrypt(
                key_id=sealed.key, ciphertext_blob=sealed.output, encryption_algorithm=sealed.algorithm
            )
            assert opened.plaintext == MESSAGE


async def check_permissions(endpoints: Endpoints, region: StoredRegion) -> None:
    """Checks that the policies, the grant and the role allow the same requests as before, and no more."""
    features = features_of(region)
    async with client_of(endpoints, features.user.access_key_id, features.user.secret) as user:
        for blob in (features.shared, features.granted):
            assert (await user.decrypt(ciphertext_blob=blob)).plaintext == MESSAGE
        with pytest.raises(errors.AccessDeniedException):
            await user.decrypt(ciphertext_blob=features.ciphertexts[-1].output)
        session = (await user.sts.assume_role(role_arn=features.role, role_session_name="later")).credentials
    async with client_of(endpoints, session.access_key_id, session.secret_access_key) as role:
        assert (await role.decrypt(ciphertext_blob=features.ciphertexts[-1].output)).plaintext == MESSAGE
    of_guest = next(key for key in region.manifest.access_keys if key.account == GUEST)
    async with client_of(endpoints, of_guest.access_key_id, of_guest.secret) as guest:
        assert (await guest.decrypt(ciphertext_blob=features.shared)).plaintext == MESSAGE
        with pytest.raises(errors.AccessDeniedException):
            await guest.decrypt(ciphertext_blob=features.granted)
    async with KeyClient(endpoints, timeout=TIMEOUT_S) as operator:
        assert "https://issuer.example.net" in [issuer.url for issuer in (await operator.list_issuers()).issuers]
        assert [service.name for service in (await operator.list_services()).services] == ["objects"]
        assert (await operator.describe_account(account=ACCOUNT)).keys_max == 1234


async def check_key_store(endpoints: Endpoints, features: Features) -> None:
    """The stored key decrypts as soon as a node has logged in at an HSM."""
    async with client_of(endpoints, features.root.access_key_id, features.root.secret) as root:
        with trio.fail_after(TIMEOUT_S):
            while True:
                try:
                    opened = await root.decrypt(ciphertext_blob=features.in_hsm.output)
                    break
                except errors.KmsError:
                    await trio.sleep(0.2)
    assert opened.plaintext == MESSAGE


def check_kmip(region: StoredRegion) -> None:
    """Every member serves the stored client's object, and none serves the destroyed one. Blocking."""
    features, client_files = features_of(region), region.folder / HSM / "client"
    files = {"cert": "client.pem", "key": "client.key", "ca": "ca.pem"}
    paths = {name: str(client_files / file) for name, file in files.items()}
    for config in region.hsm_configs:
        host, port = load_hsm_config(config).kmip.advertised.split(":")
        with ProxyKmipClient(hostname=host, port=int(port), ssl_version="PROTOCOL_TLSv1_2", **paths) as client:
            assert client.get(features.kmip_object).value == features.kmip_material
            with pytest.raises(KmipOperationFailure):
                client.get(features.kmip_destroyed)


def check_stored_application_key(region: StoredRegion, name: str = "root") -> None:
    """The stored crypto user's key signs, and its public key is unchanged. Blocking."""
    printed = region.run(*KEYCLUSTER, "hsm", "key", "csr", name, "--subject-name", "CN=example.com", *CRYPTO_USER)
    request = x509.load_pem_x509_csr(printed.encode())
    assert request.is_signature_valid
    assert request.public_key() == load_pem_public_key((region.folder / CUSTODY / f"{name}.pub").read_bytes())
