"""Endless sequences of calls that together cover the KMS operations, and leave almost nothing behind.

A key can't be deleted in under seven days, so each scenario creates its keys once and reuses them. It yields after
each round. If a call fails, the scenario is started again with new keys, because the state of the old ones is unknown.
"""

import json
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import count
from pathlib import Path
from uuid import uuid4

from keycluster.client.credentials import Credentials
from keycluster.client.endpoints import read_endpoints
from keycluster.cluster.schema.limits import ON_DEMAND_ROTATIONS_MAX
from keycluster.cluster.types import ClusterTime
from tests.support.identity_machine import trust_policy, web_trust_policy
from tests.support.key_material import material_of
from tests.support.policy_region import allow, deny, policy
from tests.support.region.callers import ROOT
from tests.support.region.dev_region import REGION, DevRegion
from tests.support.region.done_work import LINKED
from tests.support.region.mixed_clients import CALL_ERRORS, ask_on_new_connection, error_code
from tests.support.token_issuer import TokenIssuer
from tests.support.usual_requests import (
    FOR_EVER,
    KINDS,
    MESSAGE,
    SYMMETRIC,
    Ask,
    Members,
    fitting_key,
    import_request,
    new_key,
    usual_request,
)

STATE_S_MAX = 60.0
SESSION = {"DurationSeconds": 900}
"""The shortest session, so that as many expire as are created after a quarter of an hour."""
MAY_ENCRYPT = {"PolicyName": "own", "PolicyDocument": policy(allow("kms:Encrypt"))}


@dataclass(frozen=True, slots=True)
class SoakCaller:
    region: DevRegion
    ask: Ask
    """Makes one call, paced and counted. Each call uses another API, node or type of connection than the last."""

    def expect(self, code: str, operation: str, **members: object) -> None:
        """Makes a call that must be refused with this error code."""
        try:
            self.ask(operation, **members)
        except CALL_ERRORS as error:
            if error_code(error) != code:
                raise
        else:
            raise AssertionError(f"{operation} succeeded, but {code} was expected")

    def ask_as(self, access_key: Members, operation: str, **members: object) -> Members:
        """Logs in at the native API with another access key, and makes one call."""
        credentials = Credentials(access_key["AccessKeyId"], access_key["SecretAccessKey"])
        endpoints = replace(read_endpoints(self.region.endpoints_file, REGION), credentials=credentials)
        return ask_on_new_connection(endpoints, operation, **members)


Scenario = Callable[[SoakCaller], Iterator[None]]


def _wait_until(condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + STATE_S_MAX
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError


def cryptography(caller: SoakCaller) -> Iterator[None]:
    ask, key, other = caller.ask, new_key(caller.ask), new_key(caller.ask)
    keys = {operation: fitting_key(ask, operation) for operation in KINDS}
    for operation in ("DataKey", "DataKeyWithoutPlaintext", "DataKeyPair", "DataKeyPairWithoutPlaintext"):
        keys[f"Generate{operation}"] = key
    while True:
        for operation, fitting in keys.items():
            ask(operation, **usual_request(ask, operation, fitting))
        context = {"request": str(uuid4())}
        blob = ask("Encrypt", KeyId=key, Plaintext=MESSAGE, EncryptionContext=context)["CiphertextBlob"]
        moved = ask("ReEncrypt", CiphertextBlob=blob, SourceEncryptionContext=context, DestinationKeyId=other)
        assert ask("Decrypt", CiphertextBlob=moved["CiphertextBlob"])["Plaintext"] == MESSAGE
        ask("GenerateRandom", NumberOfBytes=32)
        yield


def reads(caller: SoakCaller) -> Iterator[None]:
    key = new_key(caller.ask)
    while True:
        for operation in (
            *("DescribeKey", "GetKeyPolicy", "GetKeyRotationStatus", "GetKeyLastUsage", "ListAliases", "ListGrants"),
            *("ListKeyPolicies", "ListKeyRotations", "ListResourceTags"),
        ):
            caller.ask(operation, KeyId=key)
        caller.ask("ListKeys", Limit=20)
        caller.ask("ListRetirableGrants", RetiringPrincipal=ROOT)
        caller.ask("sts:GetCallerIdentity")
        yield


def refusals(caller: SoakCaller) -> Iterator[None]:
    """Uses a new name in each call, so that a cache of failed lookups would grow."""
    ask, key = caller.ask, new_key(caller.ask)
    denied = new_key(ask, Policy=policy(allow("kms:*", ROOT), deny("kms:Encrypt", "*")))
    blob = ask("Encrypt", KeyId=key, Plaintext=MESSAGE)["CiphertextBlob"]
    while True:
        name = str(uuid4())
        caller.expect("NotFoundException", "DescribeKey", KeyId=name)
        caller.expect("NotFoundException", "Encrypt", KeyId=f"alias/{name}", Plaintext=MESSAGE)
        caller.expect("AccessDeniedException", "Encrypt", KeyId=denied, Plaintext=MESSAGE)
        caller.expect("InvalidCiphertextException", "Decrypt", CiphertextBlob=blob, EncryptionContext={name: name})
        caller.expect("ValidationException", "GenerateRandom")
        with suppress(*CALL_ERRORS):
            caller.ask_as({"AccessKeyId": f"AKIA{uuid4().hex[:16].upper()}", "SecretAccessKey": 40 * "x"}, "ListKeys")
            raise AssertionError("an unknown access key was accepted")
        yield


def administration(caller: SoakCaller) -> Iterator[None]:
    """Takes a new key whenever the last has had all the on-demand rotations that a key may have."""
    ask, other = caller.ask, new_key(caller.ask)
    while True:
        key = new_key(ask)
        for _ in range(ON_DEMAND_ROTATIONS_MAX):
            name = str(uuid4())
            for operation in ("RotateKeyOnDemand", "EnableKeyRotation", "DisableKeyRotation", "DisableKey"):
                ask(operation, KeyId=key)
            caller.expect("DisabledException", "Encrypt", KeyId=key, Plaintext=MESSAGE)
            for operation in ("ScheduleKeyDeletion", "CancelKeyDeletion", "EnableKey"):
                ask(operation, KeyId=key)
            ask("PutKeyPolicy", KeyId=key, Policy=policy(allow("kms:*", ROOT)))
            ask("TagResource", KeyId=key, Tags=[{"TagKey": name, "TagValue": name}])
            ask("UntagResource", KeyId=key, TagKeys=[name])
            ask("CreateAlias", AliasName=f"alias/{name}", TargetKeyId=other)
            ask("UpdateAlias", AliasName=f"alias/{name}", TargetKeyId=key)
            ask("Encrypt", KeyId=f"alias/{name}", Plaintext=MESSAGE)
            ask("DeleteAlias", AliasName=f"alias/{name}")
            for operation in ("RetireGrant", "RevokeGrant"):
                ask(operation, **usual_request(ask, operation, key))
            yield
        ask("ScheduleKeyDeletion", KeyId=key, PendingWindowInDays=7)


def large_writes(caller: SoakCaller) -> Iterator[None]:
    """Fills the Raft log's cache and SQLite's, of 8 MiB each, within the first quarter of an hour.

    With small writes alone they would still be filling at the end, which looks like a leak.
    """
    key = new_key(caller.ask)
    while True:
        caller.ask("UpdateKeyDescription", KeyId=key, Description=uuid4().hex * 256)
        yield


def imported_material(caller: SoakCaller) -> Iterator[None]:
    ask = caller.ask
    while True:
        key = new_key(ask, Origin="EXTERNAL")
        for _ in range(100):  # A key may have 256 valid import tokens.
            ask("ImportKeyMaterial", **import_request(ask, key, material_of(SYMMETRIC)), **FOR_EVER)
            ask("Encrypt", KeyId=key, Plaintext=MESSAGE)
            ask("DeleteImportedKeyMaterial", KeyId=key)
            yield


def users(caller: SoakCaller) -> Iterator[None]:
    ask, key = caller.ask, new_key(caller.ask)
    while True:
        user = {"UserName": str(uuid4())}
        ask("iam:CreateUser", **user)
        ask("iam:PutUserPolicy", **user, **MAY_ENCRYPT)
        access_key = ask("iam:CreateAccessKey", **user)["AccessKey"]
        caller.ask_as(access_key, "Encrypt", KeyId=key, Plaintext=MESSAGE)
        ask("iam:GetUser", **user)
        ask("iam:ListUsers")
        ask("iam:DeleteAccessKey", **user, AccessKeyId=access_key["AccessKeyId"])
        ask("iam:DeleteUserPolicy", **user, PolicyName=MAY_ENCRYPT["PolicyName"])
        ask("iam:DeleteUser", **user)
        yield


def sessions(caller: SoakCaller) -> Iterator[None]:
    """Needs the issuer of `TokenIssuer()` to be registered."""
    ask, key, issuer = caller.ask, new_key(caller.ask), TokenIssuer()

    def new_role(trusting: str) -> dict[str, object]:
        role = ask("iam:CreateRole", RoleName=str(uuid4()), AssumeRolePolicyDocument=trusting)["Role"]
        ask("iam:PutRolePolicy", RoleName=role["RoleName"], **MAY_ENCRYPT)
        return {"RoleArn": role["Arn"], **SESSION}

    role, web_role = new_role(trust_policy({"AWS": ROOT})), new_role(web_trust_policy())
    user = {"UserName": str(uuid4())}  # An account's root can't assume a role.
    ask("iam:CreateUser", **user)
    ask("iam:PutUserPolicy", **user, PolicyName="own", PolicyDocument=policy(allow("sts:AssumeRole")))
    access_key = ask("iam:CreateAccessKey", **user)["AccessKey"]
    for number in count():
        name = {"RoleSessionName": f"session-{number}"}
        token = issuer.token(issuer.claims(ClusterTime(time.time_ns()), jti=str(uuid4())))
        for response in (
            caller.ask_as(access_key, "sts:AssumeRole", **role, **name),
            ask("sts:AssumeRoleWithWebIdentity", **web_role, **name, WebIdentityToken=token),
            ask("sts:GetSessionToken", **SESSION),
        ):
            caller.ask_as(response["Credentials"], "Encrypt", KeyId=key, Plaintext=MESSAGE)
        yield


def multi_region_keys(caller: SoakCaller, rounds_per_key: int = 10) -> Iterator[None]:
    ask, linked = caller.ask, read_endpoints(caller.region.endpoints_file, LINKED)

    def wait_until_enabled(key: str) -> None:
        def is_enabled() -> bool:
            here = ask("DescribeKey", KeyId=key)["KeyMetadata"]["KeyState"]
            with suppress(*CALL_ERRORS):
                there = ask_on_new_connection(linked, "DescribeKey", KeyId=key)["KeyMetadata"]["KeyState"]
                return here == there == "Enabled"
            return False

        _wait_until(is_enabled)

    while True:
        key = ask("CreateKey", MultiRegion=True)["KeyMetadata"]["KeyId"]
        ask("ReplicateKey", KeyId=key, ReplicaRegion=LINKED)
        wait_until_enabled(key)
        for _ in range(rounds_per_key):
            blob = ask("Encrypt", KeyId=key, Plaintext=MESSAGE)["CiphertextBlob"]
            assert ask_on_new_connection(linked, "Decrypt", CiphertextBlob=blob)["Plaintext"] == MESSAGE
            ask("UpdatePrimaryRegion", KeyId=key, PrimaryRegion=LINKED)
            wait_until_enabled(key)
            ask_on_new_connection(linked, "UpdatePrimaryRegion", KeyId=key, PrimaryRegion=REGION)
            wait_until_enabled(key)
            yield


def custom_key_store(caller: SoakCaller) -> Iterator[None]:
    """Replaces the region's store once, and then uses and reconnects it.

    A store with a key can't be deleted for seven days, and an HSM cluster has only one store.
    """
    ask, hsm = caller.ask, caller.region.read()["hsm"]

    def connect() -> None:
        ask("ConnectCustomKeyStore", **store)
        _wait_until(lambda: ask("DescribeCustomKeyStores")["CustomKeyStores"][0]["ConnectionState"] != "CONNECTING")

    stores = ask("DescribeCustomKeyStores")["CustomKeyStores"]
    for old in stores:
        store = {"CustomKeyStoreId": old["CustomKeyStoreId"]}
        ask("DisconnectCustomKeyStore", **store)
    if not stores or not stores[0]["CustomKeyStoreName"].startswith("soak"):
        if stores:
            ask("DeleteCustomKeyStore", **store)
        anchor = Path(hsm["trust_anchor_file"])
        officer = ("--tenant", str(anchor.parent), "--passphrase-file", hsm["officer_password_file"], "--json")
        reset = caller.region.command("hsm", "service-user", "set", "kmsuser", *officer)
        created = ask(
            "CreateCustomKeyStore",
            CustomKeyStoreName="soak",
            CloudHsmClusterId=hsm["cluster_id"],
            TrustAnchorCertificate=anchor.read_text(),
            KeyStorePassword=json.loads(reset.stdout)["Password"],
        )
        store = {"CustomKeyStoreId": created["CustomKeyStoreId"]}
    connect()
    key = new_key(ask, Origin="AWS_CLOUDHSM", **store)
    for number in count():
        ask("DisconnectCustomKeyStore", **store)
        ask("UpdateCustomKeyStore", **store, NewCustomKeyStoreName=f"soak-{number}")
        connect()
        for _ in range(200):
            assert ask("Decrypt", **usual_request(ask, "Decrypt", key))["Plaintext"] == MESSAGE
            ask("GenerateRandom", NumberOfBytes=32, **store)
            yield
