"""The key `alias/orders`, with which a partner, a pod and a user have decrypted through roles."""

from dataclasses import replace

from keycluster import Credentials, SyncKeyClient, read_endpoints
from tests.support.identity_machine import trust_policy
from tests.support.policy_region import allow, policy
from tests.support.region.callers import ACCOUNT, Callers
from tests.support.region.delivered_events import delivered
from tests.support.token_issuer import SUBJECT, URL

PARTNER = "210987654321"


def used_key(region):
    """Returns the key's id, once the calls are in the trail of the operator's account."""
    endpoints, callers, host = read_endpoints(region.endpoints_file), Callers(region), URL.removeprefix("https://")

    def client(key):
        return SyncKeyClient(replace(endpoints, credentials=Credentials(key.access_key_id, key.secret_access_key)))

    def assume(key, role, name):
        with client(key) as caller:
            return caller.sts.assume_role(role_arn=role, role_session_name=name).credentials

    ci, token = callers.user("ci", allow("kms:ListKeys")), callers.identity_token()
    build = callers.make_role("build", trust_policy({"AWS": f"arn:aws:iam::{ACCOUNT}:user/ci"}))
    reader = callers.make_role("reader", trust_policy({"AWS": [build, PARTNER]}), allow("kms:Decrypt"))
    provider = {"Federated": f"arn:aws:iam::{ACCOUNT}:oidc-provider/{host}"}
    trust = trust_policy(provider, "sts:AssumeRoleWithWebIdentity", **{f"{host}:sub": SUBJECT})
    api = callers.make_role("api", trust, allow("kms:Decrypt"))
    with SyncKeyClient(endpoints) as root:
        with client(root.create_access_key(account=PARTNER)) as partner:
            partner.iam.create_user(user_name="export")
            partner.iam.put_user_policy(user_name="export", policy_name="own", policy_document=policy(allow("sts:*")))
            guest = assume(partner.iam.create_access_key(user_name="export").access_key, reader, "export")
        pod = root.sts.assume_role_with_web_identity(role_arn=api, role_session_name="pod", web_identity_token=token)
        key = root.create_key().key_metadata.key_id
        root.create_alias(alias_name="alias/orders", target_key_id=key)
        blob = root.encrypt(key_id=key, plaintext=b"x").ciphertext_blob
        for session, count in ((guest, 3), (pod.credentials, 2), (assume(assume(ci, build, "job"), reader, "job"), 1)):
            with client(session) as caller:
                for _ in range(count):
                    caller.decrypt(ciphertext_blob=blob)
        delivered(root, root, 6, key=key, operation="Decrypt")
    return key
