"""Stores the identities, sessions and multi-Region keys that region versions 3 and 4 added, and prints them as `Access`
(tests/support/stored/access.py).

The recording of 0.3.0 also has policies that later releases reject when they are written: 16,000 wildcards, and trust
in all of GitHub's repositories.

Like `fill.py`, it is run by the release's own interpreter and can't import from `tests`. It uses an account of its own.
"""

import asyncio
import base64
import json
import sys
import time
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from cryptography.hazmat.primitives.asymmetric import padding, rsa
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat
from fill_features import DEADLINE_S, allow, encrypt, new_key, policy

from keycluster import Credentials, Endpoints, KeyClient, errors
from keycluster.client.endpoints import read_endpoints

ACCOUNT = "121212121212"
GITHUB = "token.actions.githubusercontent.com"
AUDIENCE = "sts.amazonaws.com"
SUBJECT = "repo:example/shop:ref:main"
RED = [{"Key": "team", "Value": "red"}]
IF_RED = {"StringEquals": {"aws:PrincipalTag/team": "red"}}
ASSUME = ["sts:AssumeRole", "sts:TagSession"]


class Filling:
    """An account, and its credentials and ciphertexts so far, by name."""

    def __init__(self, root: KeyClient, endpoints: Endpoints) -> None:
        self.root, self.iam, self.endpoints = root, root.iam, endpoints
        self.callers: dict[str, Any] = {}
        self.ciphertexts: dict[str, bytes] = {}

    def acting_as(self, name: str) -> KeyClient:
        return client_of(self.endpoints, self.callers[name])

    async def key(self, name: str, **arguments: Any) -> str:
        arn = await new_key(self.root, **arguments)
        await self.root.create_alias(alias_name=f"alias/{name}", target_key_id=arn)
        self.ciphertexts[name] = await encrypt(self.root, arn)
        return arn

    async def decrypts(self, name: str, **elements: Any) -> str:
        """Creates a key, and returns a policy that allows decryption with it."""
        return policy(allow("kms:Decrypt", Resource=await self.key(name), **elements))

    async def user(self, name: str, **arguments: Any) -> str:
        arn = (await self.iam.create_user(user_name=name, **arguments)).user.arn
        self.callers[name] = (await self.iam.create_access_key(user_name=name)).access_key
        return arn

    async def role(self, name: str, trust: dict[str, Any], document: str) -> str:
        arn = (await self.iam.create_role(role_name=name, assume_role_policy_document=policy(trust))).role.arn
        await self.iam.put_role_policy(role_name=name, policy_name="p", policy_document=document)
        return arn

    async def managed_policy(self, name: str, document: str) -> str:
        return (await self.iam.create_policy(policy_name=name, policy_document=document, tags=RED)).policy.arn

    async def session(self, name: str, caller: str, role: str, **arguments: Any) -> None:
        async with self.acting_as(caller) as client:
            assumed = await client.sts.assume_role(role_arn=role, role_session_name=name, **arguments)
        self.callers[name] = assumed.credentials

    async def session_token(self, name: str, caller: str) -> None:
        async with self.acting_as(caller) as client:
            self.callers[name] = (await client.sts.get_session_token()).credentials

    async def fill_policies(self) -> None:
        attached = await self.managed_policy("attached", await self.decrypts("old-version"))
        await self.iam.create_policy_version(
            policy_arn=attached, policy_document=await self.decrypts("attached"), set_as_default=True
        )
        await self.iam.create_group(group_name="staff")
        await self.iam.attach_group_policy(group_name="staff", policy_arn=attached)
        await self.iam.put_group_policy(
            group_name="staff", policy_name="p", policy_document=await self.decrypts("group", Condition=IF_RED)
        )
        await self.user("member", tags=RED)
        await self.iam.add_user_to_group(group_name="staff", user_name="member")
        await self.session_token("member-token", "member")
        await self.user("bounded", permissions_boundary=attached)
        await self.iam.attach_user_policy(user_name="bounded", policy_arn="arn:aws:iam::aws:policy/AdministratorAccess")
        await self.user("costly")
        await self.iam.attach_user_policy(user_name="costly", policy_arn=attached)
        wildcards = policy(allow("cloudtrail:" + "?*" * 100, Resource="*"))
        await self.iam.put_user_policy(user_name="costly", policy_name="wildcards", policy_document=wildcards)

    async def fill_sessions(self) -> None:
        user, document = await self.user("traveller"), await self.decrypts("tagged", Condition=IF_RED)
        first = await self.role("first", allow(ASSUME, Principal={"AWS": user}), document)
        second = await self.role("second", allow(ASSUME, Principal={"AWS": first}), document)
        await self.iam.create_instance_profile(instance_profile_name="web", tags=RED)
        await self.iam.add_role_to_instance_profile(instance_profile_name="web", role_name="second")
        await self.session("untagged", "traveller", first)
        await self.session("tagged", "traveller", first, tags=RED, transitive_tag_keys=["team"])
        await self.session("chained", "tagged", second)
        await self.session("narrowed", "traveller", first, tags=RED, policy=policy(allow("kms:Sign", Resource="*")))
        await self.session("revoked", "traveller", first, tags=RED)
        await self.root.revoke_role_sessions(access_key_id=self.callers["revoked"].access_key_id)

    async def fill_rename(self) -> None:
        """Names the user `bob` in a key policy, a grant and a trust policy. Then it is `robert`, and another `bob`."""
        bob = await self.user("bob")
        statements = (
            allow("kms:*", Principal={"AWS": ACCOUNT}, Resource="*"),
            allow("kms:Decrypt", Principal={"AWS": bob}, Resource="*"),
        )
        await self.key("key-policy", policy=policy(*statements))
        await self.root.create_grant(
            key_id=await self.key("grant"), grantee_principal=bob, retiring_principal=bob, operations=["Decrypt"]
        )
        role = await self.role("trusting", allow(ASSUME, Principal={"AWS": bob}), await self.decrypts("trusting"))
        await self.session("robert-session", "bob", role)
        await self.session_token("robert-token", "bob")
        await self.iam.update_user(user_name="bob", new_user_name="robert")
        self.callers["robert"] = self.callers["bob"]
        await self.user("bob")

    async def fill_github(self, operator: KeyClient) -> str:
        """Trusts one GitHub repository. Returns an identity token. The key is static, so nothing is fetched."""
        signer, url = rsa.generate_private_key(65537, 2048), f"https://{GITHUB}"
        public_key = signer.public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo)
        await operator.register_issuer(url=url, audiences=[AUDIENCE], keys=public_key)
        await self.iam.create_open_id_connect_provider(url=url, client_id_list=[AUDIENCE])
        trust = allow(
            "sts:AssumeRoleWithWebIdentity",
            Principal={"Federated": f"arn:aws:iam::{ACCOUNT}:oidc-provider/{GITHUB}"},
            Condition={"StringEquals": {f"{GITHUB}:aud": AUDIENCE, f"{GITHUB}:sub": SUBJECT}},
        )
        role = await self.role("github", trust, await self.decrypts("github"))
        claims = {"iss": url, "sub": SUBJECT, "aud": AUDIENCE, "exp": int(time.time()) + 3600}
        signed = b".".join(encoded(json.dumps(part).encode()) for part in ({"alg": "RS256"}, claims))
        token = (signed + b"." + encoded(signer.sign(signed, padding.PKCS1v15(), SHA256()))).decode()
        assumed = await self.root.sts.assume_role_with_web_identity(
            role_arn=role, role_session_name="job", web_identity_token=token
        )
        self.callers["job"] = assumed.credentials
        return token


def encoded(content: bytes) -> bytes:
    return base64.urlsafe_b64encode(content).rstrip(b"=")


def client_of(endpoints: Endpoints, key: Any) -> KeyClient:
    credentials = Credentials(key.access_key_id, key.secret_access_key)
    return KeyClient(replace(endpoints, credentials=credentials), timeout=DEADLINE_S)


def shown(key: Any) -> dict[str, str]:
    return {"access_key_id": key.access_key_id, "secret": key.secret_access_key}


async def eventually(call: Any, **arguments: Any) -> None:
    async with asyncio.timeout(DEADLINE_S):
        while True:
            with suppress(errors.KmsError):
                await call(**arguments)
                return
            await asyncio.sleep(0.5)


async def replicated_key(primary: KeyClient, replica: KeyClient, region: str, *, is_misread: bool) -> dict[str, Any]:
    """Creates a rotated key with a replica. Release 0.3.0 misreads an 8 at index 14 of its id as "AWS managed"."""
    key = ""
    while not key or (key[14] == "8") != is_misread:
        key = (await primary.create_key(multi_region=True)).key_metadata.key_id
    ciphertexts = [await encrypt(primary, key)]
    await primary.rotate_key_on_demand(key_id=key)
    await eventually(primary.replicate_key, key_id=key, replica_region=region)
    await eventually(replica.encrypt, key_id=key, plaintext=b"x")
    return {"key_id": key, "ciphertexts": [*ciphertexts, await encrypt(replica, key)]}


async def drop_replica(operator: KeyClient, primary: KeyClient, key_id: str, region: str) -> bytes:
    """Drops the region and rotates the key. Returns a ciphertext under the new material, which the replica lacks."""
    old = new = (await primary.describe_key(key_id=key_id)).key_metadata
    await operator.drop_replica(key_id=key_id, replica_region=region)
    await primary.rotate_key_on_demand(key_id=key_id)
    async with asyncio.timeout(DEADLINE_S):
        while new.current_key_material_id == old.current_key_material_id:
            await asyncio.sleep(0.5)
            new = (await primary.describe_key(key_id=key_id)).key_metadata
    return await encrypt(primary, key_id)


async def fill(home: Endpoints, linked: Endpoints) -> dict[str, Any]:
    async with KeyClient(home, timeout=DEADLINE_S) as operator, KeyClient(linked, timeout=DEADLINE_S) as there:
        ours = await operator.offer_region_link(peer_region=linked.region, accounts=[ACCOUNT])
        theirs = await there.offer_region_link(peer_region=home.region, accounts=[ACCOUNT])
        await operator.accept_region_link(peer_region=linked.region, offer=theirs.offer, fingerprint=theirs.fingerprint)
        await there.accept_region_link(peer_region=home.region, offer=ours.offer, fingerprint=ours.fingerprint)
        key, linked_key = [await client.create_access_key(account=ACCOUNT) for client in (operator, there)]
        await operator.add_account_to_organisation(account=ACCOUNT, organisation_id="o-a1b2c3d4e5")
        async with client_of(home, key) as root, client_of(linked, linked_key) as linked_root:
            account = Filling(root, home)
            await account.fill_policies()
            await account.fill_sessions()
            await account.fill_rename()
            dropped = await replicated_key(root, linked_root, linked.region, is_misread=False)
            return {
                "dropped": dropped,
                "unshared": await drop_replica(operator, root, dropped["key_id"], linked.region),
                "identity_token": await account.fill_github(operator),
                "root": shown(key),
                "linked_root": shown(linked_key),
                "callers": {name: shown(caller) for name, caller in account.callers.items()},
                "ciphertexts": account.ciphertexts,
                "primary": await replicated_key(root, linked_root, linked.region, is_misread=True),
                "replica": await replicated_key(linked_root, root, home.region, is_misread=False),
                "time": time.time(),
            }


if __name__ == "__main__":
    access = asyncio.run(fill(*(read_endpoints(Path(file)) for file in sys.argv[1:])))
    print(json.dumps(access, default=lambda content: base64.b64encode(content).decode(), indent=1))
