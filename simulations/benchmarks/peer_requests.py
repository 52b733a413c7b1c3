"""The requests with which `test bench --peers` asks Keycluster and Vault for the same work."""

import itertools
import json
from collections.abc import Iterator
from dataclasses import replace
from typing import Final
from xml.etree import ElementTree

from keycluster.client.credentials import Credentials
from keycluster.simulations.benchmarks.ready_made import PLAINTEXT
from keycluster.simulations.benchmarks.servers import KmsServer
from keycluster.simulations.benchmarks.vault import Vault

MESSAGE: Final = PLAINTEXT[:32]
KEY_PAIRS: Final = {
    "P-256": ("ECC_NIST_P256", "ECDSA_SHA_256", "ecdsa-p256", "sha2-256"),
    "P-384": ("ECC_NIST_P384", "ECDSA_SHA_384", "ecdsa-p384", "sha2-384"),
    "P-521": ("ECC_NIST_P521", "ECDSA_SHA_512", "ecdsa-p521", "sha2-512"),
    "Ed25519": ("ECC_NIST_EDWARDS25519", "ED25519_SHA_512", "ed25519", "sha2-256"),
    "RSA-2048": ("RSA_2048", "RSASSA_PSS_SHA_256", "rsa-2048", "sha2-256"),
    "RSA-3072": ("RSA_3072", "RSASSA_PSS_SHA_256", "rsa-3072", "sha2-256"),
    "RSA-4096": ("RSA_4096", "RSASSA_PSS_SHA_256", "rsa-4096", "sha2-256"),
}
"""Keycluster's key spec and algorithm, and Vault's key type and hash, which Ed25519 ignores."""


class KmsRequests:
    """Creates the keys and identities that Keycluster's requests need."""

    def __init__(self, server: KmsServer) -> None:
        self._server = server
        key, other = server.create_key(), server.create_key()
        blob = server.call(server.request("Encrypt", KeyId=key, Plaintext=PLAINTEXT))["CiphertextBlob"]
        mac_key = server.create_key(KeySpec="HMAC_256", KeyUsage="GENERATE_VERIFY_MAC")
        self._members: dict[str, dict[str, object]] = {
            "Encrypt": {"KeyId": key, "Plaintext": PLAINTEXT},
            "Decrypt": {"CiphertextBlob": blob},
            "ReEncrypt": {"CiphertextBlob": blob, "DestinationKeyId": other},
            "GenerateDataKey": {"KeyId": key, "KeySpec": "AES_256"},
            "GenerateMac": {"KeyId": mac_key, "Message": MESSAGE, "MacAlgorithm": "HMAC_SHA_256"},
            "DescribeKey": {"KeyId": key},
            "CreateKey": {},
        }
        for name, (spec, algorithm, _, _) in KEY_PAIRS.items():
            pair = server.create_key(KeySpec=spec, KeyUsage="SIGN_VERIFY")
            members = self._members[f"Sign {name}"] = {"KeyId": pair, "Message": MESSAGE, "SigningAlgorithm": algorithm}
            signature = server.call(server.request("Sign", **members))["Signature"]
            self._members[f"Verify {name}"] = members | {"Signature": signature}
        trust = _policy(Action="sts:AssumeRole", Principal={"AWS": self._iam("CreateUser", UserName="bench")["Arn"]})
        self._role = self._iam("CreateRole", RoleName="bench", AssumeRolePolicyDocument=trust)["Arn"]
        made = self._iam("CreateAccessKey", UserName="bench")
        self._as_user = replace(server, credentials=Credentials(made["AccessKeyId"], made["SecretAccessKey"]))

    def _iam(self, action: str, **parameters: str) -> dict[str, str]:
        response = self._server.send(self._server.query("iam", action, **parameters))
        elements = ElementTree.fromstring(response).iter()  # noqa: S314  # From our own server.
        return {element.tag.rpartition("}")[2]: element.text or "" for element in elements}

    def of(self, load: str) -> Iterator[bytes]:
        """Returns an endless series of requests, whose signatures are valid for five minutes."""
        if load == "AssumeRole":
            return itertools.repeat(self._as_user.query("sts", load, RoleArn=self._role, RoleSessionName="bench"))
        if load == "PutRolePolicy":
            documents = (_policy(Action=action, Resource="*") for action in ("kms:Encrypt", "kms:Decrypt"))
            names = {"RoleName": "bench", "PolicyName": "own"}
            return itertools.cycle(self._server.query("iam", load, PolicyDocument=one, **names) for one in documents)
        return itertools.repeat(self._server.request(load.split(maxsplit=1)[0], **self._members[load]))


def _policy(**statement: object) -> str:
    return json.dumps({"Version": "2012-10-17", "Statement": [{"Effect": "Allow", **statement}]})


class VaultRequests:
    """The same for Vault. A new token stands for a role session, and an ACL policy for a role's."""

    def __init__(self, vault: Vault) -> None:
        vault.post("transit/keys/key")
        ciphertext = vault.post("transit/encrypt/key", plaintext=PLAINTEXT)["data"]["ciphertext"]
        requests = {
            "Encrypt": vault.request("transit/encrypt/key", plaintext=PLAINTEXT),
            "Decrypt": vault.request("transit/decrypt/key", ciphertext=ciphertext),
            "ReEncrypt": vault.request("transit/rewrap/key", ciphertext=ciphertext),
            "GenerateDataKey": vault.request("transit/datakey/plaintext/key"),
            "GenerateMac": vault.request("transit/hmac/key", input=MESSAGE),
            "DescribeKey": vault.request("transit/keys/key", "GET"),
            "AssumeRole": vault.request("auth/token/create", ttl="1h"),
        }
        for name, (_, _, kind, digest) in KEY_PAIRS.items():
            vault.post(f"transit/keys/{kind}", type=kind)
            sign = requests[f"Sign {name}"] = vault.request(f"transit/sign/{kind}/{digest}", input=MESSAGE)
            signed = {"input": MESSAGE, "signature": vault.call(sign)["data"]["signature"]}
            requests[f"Verify {name}"] = vault.request(f"transit/verify/{kind}/{digest}", **signed)
        rules = (f'path "transit/{use}/*" {{ capabilities = ["update"] }}' for use in ("encrypt", "decrypt"))
        self._requests: dict[str, Iterator[bytes]] = {
            **{load: itertools.repeat(request) for load, request in requests.items()},
            "CreateKey": (vault.request(f"transit/keys/new-{number}") for number in itertools.count()),
            "PutRolePolicy": itertools.cycle(vault.request("sys/policies/acl/own", policy=rule) for rule in rules),
        }

    def of(self, load: str) -> Iterator[bytes]:
        return self._requests[load]
