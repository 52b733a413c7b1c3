"""Users, roles and sessions on the key state machine, in a region in the newest version.

machine = IdentityMachine()
alice = machine.create_user("alice")
caller = machine.caller_with(machine.create_access_key("alice"))
machine.create_role("backup", trusts=alice)
session = machine.made(machine.new_session("backup"), caller=caller)
"""

import json
from base64 import b32encode
from typing import Any

from msgspec.structs import replace

from keycluster.cluster.raft.messages import EntryKind, encode_version
from keycluster.cluster.schema.commands import Caller, web_identity_caller
from keycluster.cluster.schema.iam.access_keys import CreateUserAccessKey
from keycluster.cluster.schema.iam.credentials import AccessKeyRecord, NewCredential, WebIdentity, load_access_key
from keycluster.cluster.schema.iam.identities import RoleRecord, UserRecord, load_role, load_user
from keycluster.cluster.schema.iam.inline_policies import PutUserPolicy
from keycluster.cluster.schema.iam.issuers import RegisterIssuer
from keycluster.cluster.schema.iam.roles import CreateRole
from keycluster.cluster.schema.iam.sessions import AssumeRole, AssumeRoleWithWebIdentity
from keycluster.cluster.schema.iam.users import CreateUser
from keycluster.cluster.schema.records import StateWriter
from keycluster.cluster.types import SECOND, AccountId, ClusterTime
from keycluster.cluster.versions import KNOWN
from keycluster.cluster.wire import iam
from tests.support.context_on_memory import ACCOUNT
from tests.support.key_machine import KeyMachine, bytes_of
from tests.support.token_issuer import AUDIENCE, SUBJECT, URL, TokenIssuer

SEALED = b"\x01\x00\x00\x00\x01" + bytes(40)
"""Has the format of a secret sealed under the first domain key."""
MAY_TAKE_ROLES = json.dumps(
    {"Version": "2012-10-17", "Statement": {"Effect": "Allow", "Action": "sts:AssumeRole", "Resource": "*"}}
)


def trust_policy(principal: dict[str, Any], action: str = "sts:AssumeRole", **condition: Any) -> str:
    statement = {"Effect": "Allow", "Principal": principal, "Action": action}
    if condition:
        statement["Condition"] = {"StringEquals": condition}
    return json.dumps({"Version": "2012-10-17", "Statement": [statement]})


def web_trust_policy(subject: str | list[str] = SUBJECT) -> str:
    """Returns a trust policy for one service account of a Kubernetes cluster."""
    name = URL.removeprefix("https://")
    provider = {"Federated": f"arn:aws:iam::{ACCOUNT}:oidc-provider/{name}"}
    return trust_policy(provider, "sts:AssumeRoleWithWebIdentity", **{f"{name}:sub": subject, f"{name}:aud": AUDIENCE})


class IdentityMachine(KeyMachine):
    def __init__(self, state: StateWriter | None = None, *, version: int = KNOWN.newest) -> None:
        super().__init__(state)
        self.apply_payload(encode_version(version), EntryKind.VERSION)

    # Commands, as a node would propose them

    def unique_id(self, prefix: str) -> str:
        self._numbers += 1
        return prefix + b32encode(bytes_of("unique id", self._numbers, count=20)).decode()[:17]

    def credential(self, prefix: str) -> NewCredential:
        self._numbers += 1
        return NewCredential(prefix + b32encode(bytes_of("access key", self._numbers, count=10)).decode(), SEALED)

    def new_user(self, name: str, /, **fields: Any) -> CreateUser:
        return replace(CreateUser(name, "/", self.unique_id("AIDA")), **fields)

    def new_role(self, name: str, /, **fields: Any) -> CreateRole:
        trusting = trust_policy({"AWS": f"arn:aws:iam::{ACCOUNT}:root"})
        return replace(CreateRole(name, "/", self.unique_id("AROA"), trusting, 3600, ""), **fields)

    def new_session(self, role: str, **fields: Any) -> AssumeRole:
        arn = f"arn:aws:iam::{ACCOUNT}:role/{role}"
        return replace(AssumeRole(arn, "session", 900, "", self.credential("ASIA")), **fields)

    def new_web_session(self, role: str, **fields: Any) -> AssumeRoleWithWebIdentity:
        """Returns the command that a node proposes after verifying a token."""
        body = AssumeRoleWithWebIdentity(
            role_arn=f"arn:aws:iam::{ACCOUNT}:role/{role}",
            session="pod",
            seconds=900,
            credential=self.credential("ASIA"),
            web_identity=WebIdentity(URL, (("aud", (AUDIENCE,)), ("sub", (SUBJECT,)))),
            token_expires=ClusterTime(self.time + 3600 * SECOND),
        )
        return replace(body, **fields)

    # Shortcuts

    def create_user(self, name: str, **fields: Any) -> str:
        """Returns the ARN."""
        return self.ok(self.new_user(name, **fields), iam.CreateUserResponse).user.arn

    def create_access_key(self, user: str) -> AccessKeyRecord:
        return self.made(CreateUserAccessKey(user, self.credential("AKIA")))

    def made(self, body: CreateUserAccessKey | AssumeRole | AssumeRoleWithWebIdentity, **how: Any) -> AccessKeyRecord:
        """Applies the command and returns the access key that it creates."""
        self.ok(body, **how)
        found = load_access_key(self.state, body.credential.access_key_id)
        assert found is not None
        return found

    def create_role(self, name: str, *, trusts: str | None = None, **fields: Any) -> str:
        """Returns the role's ARN. `trusts` is the ARN of a user or role that may assume it."""
        if trusts is not None:
            fields["trust_policy"] = trust_policy({"AWS": trusts})
        return self.ok(self.new_role(name, **fields), iam.CreateRoleResponse).role.arn

    def traveller(self, name: str = "alice") -> Caller:
        """Creates a user who may assume every role that trusts the account."""
        self.create_user(name)
        self.ok(PutUserPolicy(name, "roles", MAY_TAKE_ROLES))
        return self.caller_with(self.create_access_key(name))

    def register_issuer(self) -> None:
        record = TokenIssuer("EdDSA").record
        self.ok(RegisterIssuer(record.url, record.audiences, record.keys))

    def user(self, name: str, account: AccountId = ACCOUNT) -> UserRecord:
        user = load_user(self.state, account, name)
        assert user is not None
        return user

    def role(self, name: str) -> RoleRecord:
        role = load_role(self.state, ACCOUNT, name)
        assert role is not None
        return role

    @staticmethod
    def caller_with(access_key: AccessKeyRecord) -> Caller:
        """Builds the caller from an access key's record, as the receiving node does."""
        return Caller(
            access_key.account,
            access_key.principal,
            access_key.access_key_id,
            access_key.version,
            "192.0.2.1",
            identity=access_key.identity,
        )

    @staticmethod
    def web_caller(web_identity: WebIdentity, account: AccountId = ACCOUNT) -> Caller:
        return web_identity_caller(account, web_identity, "192.0.2.1")
