"""One account before a backup, one write of every kind after it, and calls that show who has access."""

import json
import os
import time
from contextlib import AsyncExitStack
from dataclasses import replace
from pathlib import Path

from keycluster import Credentials, KeyClient, errors, read_endpoints
from keycluster.cluster.crypto.recovery_key_id import recovery_key_id
from keycluster.cluster.types import SECOND
from keycluster.cluster.wire.hsm_clusters import Hsm
from keycluster.node.common.identity import pki
from keycluster.node.common.identity.recovery_key import derive_recovery_key
from keycluster.node.common.system.environment import RealEntropy
from keycluster.node.kms.upkeep.membership.join_token import parse_join_token
from tests.support.key_material import RSA_AES, prepared_import, wrap
from tests.support.link_offers import made_up_offer
from tests.support.ports import free_port
from tests.support.region import every_account_write, every_certificate_write, every_iam_write, every_operator_write
from tests.support.token_issuer import AUDIENCE, TokenIssuer, key_set

ACCOUNT, GUEST = "777788889999", "444455556666"
CLUSTER = "cluster-abcdefghijk"
KEPT_URL, DROPPED_URL = "https://kept.example.net", "https://dropped.example.net"
OLD_KEY, GOOD_KEY = TokenIssuer("ES256", key_id="old"), TokenIssuer("ES256", key_id="good", number=1)
KEYS = ("plain", "disabled", "reenabled", "doomed", "saved", "shared", "granted", "tagged", "untagged", "aliased")
USERS = ("keeper", "leaver", "narrowed", "denied", "unlisted", "suspended", "keyless", "grantee", "by_tag", "gainer")


def policy(*statements):
    return json.dumps({"Version": "2012-10-17", "Statement": statements})


def allow(action, resource="*", **elements):
    return {"Effect": "Allow", "Action": action, **({"Resource": resource} if resource else {}), **elements}


def arn_of(name):
    return f"arn:aws:iam::{ACCOUNT}:{name}"


def trusting(*users):
    return policy(allow("sts:AssumeRole", None, Principal={"AWS": [arn_of(f"user/{user}") for user in users]}))


def key_policy(*users, guests=()):
    named = [*(arn_of(f"user/{user}") for user in users), *guests]
    return policy(allow("kms:*", Principal={"AWS": ACCOUNT}), allow("kms:Encrypt", Principal={"AWS": named}))


ENCRYPTS = policy(allow("kms:Encrypt"))
BY_TAG = policy(allow("kms:Encrypt", Condition={"StringEquals": {"aws:ResourceTag/team": "red"}}))


class WriteScene:
    """Holds the credentials and ids. `endpoints` is the file of whichever region runs."""

    def __init__(self, endpoints: Path) -> None:
        self.endpoints = endpoints
        self.credentials: dict[str, Credentials] = {}
        self.keys: dict[str, str] = {}
        self.grants: dict[str, str] = {}
        self.certificates = every_certificate_write.CertificateScene()

    def client(self, who="operator"):
        found = read_endpoints(self.endpoints)
        return KeyClient(replace(found, credentials=self.credentials.get(who, found.credentials)), discover_nodes=False)

    def _keep(self, who, created):
        self.credentials[who] = Credentials(created.access_key_id, created.secret_access_key)

    def _id(self, who):
        return self.credentials[who].access_key_id

    async def set_up(self):
        async with self.client() as operator:
            for who, account in (("root", ACCOUNT), ("old_root", ACCOUNT), ("guest", GUEST)):
                self._keep(who, await operator.create_access_key(account=account))
            for url in (KEPT_URL, DROPPED_URL):
                await operator.register_issuer(url=url, audiences=[AUDIENCE], keys=key_set(OLD_KEY, GOOD_KEY))
            await operator.register_service(name="objects")
            await operator.add_account_to_organisation(account=GUEST, organisation_id="o-left")
            for region in ("kept", "unlinked"):
                await operator.offer_region_link(peer_region=region, accounts=[ACCOUNT, GUEST])
            self.unreachable_key = await every_account_write.set_up(operator)
            await every_operator_write.set_up(operator)
        async with self.client("root") as root:
            await self._set_up_identities(root.iam)
            await every_iam_write.set_up(root.iam, ACCOUNT)
            await self._set_up_keys(root)
            await self.certificates.set_up(root)

    async def _set_up_identities(self, iam):
        for user in (*USERS, *every_iam_write.USERS):
            await iam.create_user(user_name=user)
            self._keep(user, (await iam.create_access_key(user_name=user)).access_key)
        for user in ("keeper", "leaver", "narrowed", "denied", "unlisted", "suspended", "keyless"):
            await iam.put_user_policy(user_name=user, policy_name="p", policy_document=ENCRYPTS)
        await iam.put_user_policy(user_name="by_tag", policy_name="p", policy_document=BY_TAG)
        for role in ("retrusted", "deleted", "narrowed", "unlisted"):
            await iam.create_role(role_name=role, assume_role_policy_document=trusting("keeper", "grantee"))
        for role in ("narrowed", "unlisted"):
            await iam.put_role_policy(role_name=role, policy_name="p", policy_document=ENCRYPTS)
        providers = [arn_of(f"oidc-provider/{url.removeprefix('https://')}") for url in (KEPT_URL, DROPPED_URL)]
        pods = policy(allow("sts:AssumeRoleWithWebIdentity", None, Principal={"Federated": providers}))
        await iam.create_role(role_name="pods", assume_role_policy_document=pods)
        self.service_role = (await iam.create_service_linked_role(aws_service_name="objects.amazonaws.com")).role

    async def _set_up_keys(self, root):
        keys = self.keys
        for name in KEYS:
            keys[name] = (await root.create_key()).key_metadata.arn
        self.material = os.urandom(32)
        imported = await prepared_import(root, "SYMMETRIC_DEFAULT", "ENCRYPT_DECRYPT", self.material)
        keys["imported"] = (await root.import_key_material(**imported)).key_id
        keys["expiring"] = (
            await root.import_key_material(
                **await prepared_import(root, "SYMMETRIC_DEFAULT", "ENCRYPT_DECRYPT", self.material)
            )
        ).key_id
        await root.schedule_key_deletion(key_id=keys["saved"])
        await root.put_key_policy(key_id=keys["shared"], policy=key_policy("grantee", "by_tag", guests=[GUEST]))
        for name in ("tagged", "untagged"):
            await root.tag_resource(key_id=keys[name], tags=[{"TagKey": "team", "TagValue": "red"}])
        for alias in ("alias/moved", "alias/deleted"):
            await root.create_alias(alias_name=alias, target_key_id=keys["aliased"])
        for name, grantee in (("revoked", arn_of("user/grantee")), ("retired", f"arn:aws:iam::{GUEST}:root")):
            self.grants[name] = await root.create_grant(
                key_id=keys["granted"], grantee_principal=grantee, retiring_principal=grantee, operations=["Encrypt"]
            )

    async def write_everything(self):
        async with self.client() as operator, self.client("root") as root:
            await self._write_as_operator(operator)
            await every_account_write.write(operator, self.unreachable_key)
            await every_operator_write.write(operator, self.endpoints)
            await self._write_keys(root)
            await self._write_identities(root)
            await every_iam_write.write(root.iam, ACCOUNT)
            await self._write_key_stores(root)
            await self.certificates.write(root)

    async def _write_as_operator(self, operator):
        await operator.replay_revocation(kind="DisableKey", target="no-such-key")
        await operator.confirm_restore(revocations_repeated=True)
        await operator.confirm_time()
        await operator.deactivate_access_key(access_key_id=self._id("old_root"))
        self._keep("new_root", await operator.create_access_key(account=ACCOUNT))
        await operator.create_scoped_access_key(account=ACCOUNT, scope="read")
        await operator.register_issuer(url=KEPT_URL, audiences=[AUDIENCE], keys=key_set(GOOD_KEY))
        await operator.deregister_issuer(url=DROPPED_URL)
        await operator.register_service(name="queues")
        await operator.remove_account_from_organisation(account=GUEST)
        await operator.add_account_to_organisation(account=ACCOUNT, organisation_id="o-joined", path="r-ab12")
        await operator.offer_region_link(peer_region="kept")
        await operator.accept_region_link(**made_up_offer("kept", (await operator.node_status()).region, (ACCOUNT,)))
        await operator.confirm_region_link(peer_region="kept")
        await operator.update_region_link(peer_region="kept", remove_accounts=[GUEST])
        await operator.remove_region_link(peer_region="unlinked")
        await operator.set_account_quota(account=ACCOUNT, keys_max=1234)
        await operator.set_default_rate_limit(calls_per_second=100_000)
        token = (await operator.issue_join_token(az="room-a", role="learner")).token
        await operator.revoke_join_token(token_id=parse_join_token(token).token_id.hex())
        await operator.transfer_leadership(node_id=(await operator.node_status()).leader)
        new = derive_recovery_key(bytes(32)).for_nodes
        await operator.set_recovery_key(
            public_key=new.public_key, authentication_key=new.authentication_key, replace=True
        )
        await operator.create_backup()
        await operator.record_backup(taken=time.time_ns() - SECOND, recovery_key=recovery_key_id(new.public_key))
        await operator.renew_authorities()
        await operator.rotate_domain_key()

    async def _write_keys(self, root):
        keys = self.keys
        keys["new"] = (await root.create_key()).key_metadata.arn
        for name in ("disabled", "reenabled"):
            await root.disable_key(key_id=keys[name])
        await root.enable_key(key_id=keys["reenabled"])
        await root.schedule_key_deletion(key_id=keys["doomed"], pending_window_in_days=20)
        await root.cancel_key_deletion(key_id=keys["saved"])
        await root.update_key_description(key_id=keys["plain"], description="new")
        await root.put_key_policy(key_id=keys["shared"], policy=key_policy("by_tag", "gainer"))
        denial = allow("kms:Encrypt", Principal={"AWS": arn_of("user/heir")}) | {"Effect": "Deny"}  # Renamed later.
        await root.put_key_policy(
            key_id=keys["plain"], policy=policy(allow("kms:*", Principal={"AWS": ACCOUNT}), denial)
        )
        await root.tag_resource(key_id=keys["tagged"], tags=[{"TagKey": "team", "TagValue": "blue"}])
        await root.untag_resource(key_id=keys["untagged"], tag_keys=["team"])
        await root.create_alias(alias_name="alias/new", target_key_id=keys["new"])
        await root.update_alias(alias_name="alias/moved", target_key_id=keys["disabled"])
        await root.delete_alias(alias_name="alias/deleted")
        await root.enable_key_rotation(key_id=keys["plain"])
        await root.disable_key_rotation(key_id=keys["plain"])
        await root.rotate_key_on_demand(key_id=keys["plain"])
        first = (await root.list_key_materials(key_id=keys["plain"])).materials[0].key_material_id
        await root.disable_key_material(key_id=keys["plain"], key_material_id=first, accept_recent_use=True)
        await root.enable_key_material(key_id=keys["plain"], key_material_id=first)
        await root.delete_imported_key_material(key_id=keys["imported"])
        given = await root.get_parameters_for_import(
            key_id=keys["expiring"], wrapping_algorithm=RSA_AES, wrapping_key_spec="RSA_2048"
        )
        self.expiry = int(time.time()) + 3600
        await root.import_key_material(
            key_id=keys["expiring"],
            import_token=given.import_token,
            encrypted_key_material=wrap(self.material, given.public_key),
            valid_to=self.expiry,
        )
        await root.create_grant(key_id=keys["granted"], grantee_principal=arn_of("user/gainer"), operations=["Encrypt"])
        await root.revoke_grant(key_id=keys["granted"], grant_id=self.grants["revoked"].grant_id)
        async with self.client("guest") as guest:
            await guest.retire_grant(grant_token=self.grants["retired"].grant_token)

    async def _write_identities(self, root):
        iam, only_plain = root.iam, policy(allow("kms:Encrypt", self.keys["plain"]))
        for user in ("leaver", "unlisted"):
            await iam.delete_user_policy(user_name=user, policy_name="p")
        for user in ("leaver", "keyless"):
            await iam.delete_access_key(user_name=user, access_key_id=self._id(user))
        await iam.delete_user(user_name="leaver")
        await iam.create_user(user_name="leaver")
        self._keep("namesake", (await iam.create_access_key(user_name="leaver")).access_key)
        await iam.update_access_key(user_name="suspended", access_key_id=self._id("suspended"), status="Inactive")
        await iam.put_user_policy(user_name="narrowed", policy_name="p", policy_document=only_plain)
        denial = policy(allow("kms:Encrypt") | {"Effect": "Deny"})
        await iam.put_user_policy(user_name="denied", policy_name="another", policy_document=denial)
        await iam.put_user_policy(user_name="gainer", policy_name="p", policy_document=only_plain)
        await iam.update_assume_role_policy(role_name="retrusted", policy_document=trusting("keeper", "gainer"))
        await iam.put_role_policy(role_name="narrowed", policy_name="p", policy_document=only_plain)
        await iam.delete_role_policy(role_name="unlisted", policy_name="p")
        await iam.delete_role(role_name="deleted")
        await iam.create_role(role_name="new", assume_role_policy_document=trusting("keeper"))
        await iam.delete_service_linked_role(role_name=self.service_role.role_name)
        await iam.create_service_linked_role(aws_service_name="queues.amazonaws.com")
        await root.revoke_role_sessions(role_name="narrowed")
        await root.sts.get_session_token()
        await self._write_providers(iam)

    async def _write_providers(self, iam):
        created = await iam.create_open_id_connect_provider(url=KEPT_URL, client_id_list=[AUDIENCE, "removed"])
        kept = {"open_id_connect_provider_arn": created.open_id_connect_provider_arn}
        await iam.add_client_id_to_open_id_connect_provider(**kept, client_id="added")
        await iam.remove_client_id_from_open_id_connect_provider(**kept, client_id="removed")
        await iam.update_open_id_connect_provider_thumbprint(**kept, thumbprint_list=["a" * 40])
        await iam.tag_open_id_connect_provider(**kept, tags=[{"Key": "team", "Value": "red"}])
        await iam.untag_open_id_connect_provider(**kept, tag_keys=["team"])
        created = await iam.create_open_id_connect_provider(url=DROPPED_URL, client_id_list=[AUDIENCE])
        await iam.delete_open_id_connect_provider(open_id_connect_provider_arn=created.open_id_connect_provider_arn)

    async def _write_key_stores(self, root):
        """No HSM runs, so the store stays in the connecting state."""
        entropy, now = RealEntropy(), time.time_ns()
        authority = pki.new_authority(pki.AuthorityName.CLIENT, "hsm", entropy=entropy, now=now)
        hsms = [
            Hsm(
                node_id=name,
                az=name,
                address=f"127.0.0.1:{free_port()}",
                identity_key=pki.public_key_of_private(pki.new_private_key(entropy)),
            )
            for name in ("h1", "h2")
        ]
        cluster = {"cluster_id": CLUSTER, "trust_anchor": authority.certificate, "hsms": hsms}
        public_key = (await root.register_hsm_cluster(**cluster)).public_key
        certificate = pki.issue_certificate(
            authority, node="region", public_key=public_key, hosts=("localhost",), entropy=entropy, now=now
        )
        await root.register_hsm_cluster(**cluster, client_certificate=certificate)
        created = await root.create_custom_key_store(
            custom_key_store_name="store",
            cloud_hsm_cluster_id=CLUSTER,
            trust_anchor_certificate=pki.to_pem(authority.certificate),
            key_store_password="a password",
        )
        store = {"custom_key_store_id": created.custom_key_store_id}
        await root.update_custom_key_store(**store, new_custom_key_store_name="renamed")
        await root.connect_custom_key_store(**store)
        await root.disconnect_custom_key_store(**store)
        await root.delete_custom_key_store(**store)
        await root.deregister_hsm_cluster(cluster_id=CLUSTER)

    async def access(self, *, with_tokens=True):
        """Tries every caller with every key, alias and role. Returns the pairs that work."""
        works = set()

        async def attempt(who, what, call):
            try:
                response = await call
            except errors.KmsError as refusal:
                if refusal.retryable:
                    raise
                return None
            works.add((who, what))
            return response

        for who in list(self.credentials):
            async with AsyncExitStack() as stack:
                client = await attempt(who, "login", stack.enter_async_context(self.client(who)))
                if client is None:
                    continue
                if who in every_iam_write.USERS:
                    for name in ("plain", "aliased"):
                        await attempt(who, name, client.encrypt(key_id=self.keys[name], plaintext=b"x"))
                    continue
                for name, key in (self.keys | {alias: alias for alias in ("alias/moved", "alias/deleted")}).items():
                    await attempt(who, name, client.encrypt(key_id=key, plaintext=b"x"))
                for role in ("retrusted", "deleted", "narrowed", "unlisted", "new"):
                    call = client.sts.assume_role(role_arn=arn_of(f"role/{role}"), role_session_name="s1")
                    session = await attempt(who, f"role/{role}", call)
                    if session is not None and who == "keeper":
                        await self._try_session(f"role/{role}", session.credentials, attempt)
        async with self.client("root") as root:
            await attempt("service", "role", root.iam.get_role(role_name=self.service_role.role_name))
            for url in (KEPT_URL, DROPPED_URL) if with_tokens else ():
                for name, issuer in (("old", OLD_KEY), ("good", GOOD_KEY)):
                    call = root.sts.assume_role_with_web_identity(
                        role_arn=arn_of("role/pods"),
                        role_session_name="s1",
                        web_identity_token=issuer.token(issuer.claims(time.time_ns(), iss=url)),
                    )
                    await attempt(url, name, call)
        return works

    async def _try_session(self, role, given, attempt):
        credentials = Credentials(given.access_key_id, given.secret_access_key)
        async with KeyClient(
            replace(read_endpoints(self.endpoints), credentials=credentials), discover_nodes=False
        ) as client:
            for name in ("plain", "aliased"):
                await attempt(role, name, client.encrypt(key_id=self.keys[name], plaintext=b"x"))
