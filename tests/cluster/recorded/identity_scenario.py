"""Generates a log of random IAM, STS, grant and key policy commands, in the release's newest region version.

Two accounts use the same few names, so renames, namesakes, role chains and retries by other credentials are frequent.
"""

import random
from itertools import product
from typing import Any, Final

import msgspec

from keycluster.cluster.schema import commands
from keycluster.cluster.schema.iam.access_keys import CreateUserAccessKey
from keycluster.cluster.schema.iam.attachments import AttachRolePolicy, AttachUserPolicy
from keycluster.cluster.schema.iam.credentials import WebIdentity, load_access_key
from keycluster.cluster.schema.iam.groups import UpdateGroup, load_group
from keycluster.cluster.schema.iam.identities import load_user
from keycluster.cluster.schema.iam.issuers import RegisterIssuer
from keycluster.cluster.schema.iam.roles import UpdateAssumeRolePolicy
from keycluster.cluster.schema.iam.sessions import (
    AssumeRole,
    AssumeRoleWithWebIdentity,
    GetSessionToken,
    RevokeRoleSessions,
)
from keycluster.cluster.schema.keys.grants import CreateGrant
from keycluster.cluster.schema.keys.lifecycle import UpdateKeyDescription
from keycluster.cluster.schema.keys.policies import PutKeyPolicy
from keycluster.cluster.schema.operations import COMMANDS
from keycluster.cluster.schema.region.clock import Tick
from keycluster.cluster.types import SECOND
from tests.cluster.recorded.recording import Step
from tests.support.context_on_memory import ACCOUNT, OTHER_ACCOUNT
from tests.support.grant_machine import GrantMachine
from tests.support.iam_machine import ADMINISTRATOR
from tests.support.identity_machine import trust_policy
from tests.support.policy_region import allow, policy
from tests.support.token_issuer import AUDIENCE, TokenIssuer

COMMAND_COUNT: Final = 2_000
GITHUB: Final = "token.actions.githubusercontent.com"
URL: Final = f"https://{GITHUB}"
ASSUME: Final = ["sts:AssumeRole", "sts:AssumeRoleWithWebIdentity", "sts:TagSession"]
NAMES: Final = ("ann", "bob", "cy")
PREFIXES: Final = {
    "CreateUser": "AIDA",
    "CreateRole": "AROA",
    "CreateGroup": "AGPA",
    "CreatePolicy": "ANPA",
    "CreateInstanceProfile": "AIPA",
}
KINDS: Final = [PutKeyPolicy, UpdateKeyDescription] + [
    kind
    for kind, declared in COMMANDS.items()
    if (declared.event.startswith(("iam:", "sts:")) or declared.event.endswith(("Grant", "Sessions")))
    and "Service" not in declared.event
]
WEIGHTS: Final = {"AssumeRole": 20, "CreateUserAccessKey": 3, "UpdateUser": 3, "GetSessionToken": 2} | dict.fromkeys(
    ("AssumeRoleWithWebIdentity", "CreateRole", "CreateGrant", "PutKeyPolicy", "UpdateAssumeRolePolicy"), 4
)
CONDITIONS: Final = (
    {"StringLike": {"aws:ResourceTag/team": "r*"}},
    {"StringEquals": {"aws:PrincipalTag/team": "red"}},
    {"StringNotEquals": {"aws:RequestTag/team": "red"}},
    {"ForAllValues:StringEquals": {"aws:TagKeys": "site"}},
    {"ArnLike": {"aws:PrincipalArn": "arn:aws:iam::*:*/bob"}},
)
WEB_CONDITIONS: Final = (
    {"StringEquals": {f"{GITHUB}:aud": AUDIENCE}},
    {"StringLike": {f"{GITHUB}:sub": "*"}},
    {"StringLike": {f"{GITHUB}:sub": "repo:ann/*"}},
    {"ForAllValues:StringLike": {f"{GITHUB}:subject": "repo:ann/*"}},
)


class IdentityStory(GrantMachine):
    def __init__(self) -> None:
        super().__init__()
        self.random = random.Random(1)
        self.callers, self.grants = [self.caller], ["0" * 64]
        self.ok(RegisterIssuer(URL, (AUDIENCE,), TokenIssuer("EdDSA").record.keys))
        for digit in "0123456789abcdef":
            self.create_key(key_id=f"mrk-{digit * 32}", lineage=digit.encode() * 16)
        for root, name in product((self.caller, self.other), NAMES[:2]):
            self.ok(self.new_user(name), caller=root)
            self.ok(self.new_role(name, trust_policy=trust_policy({"AWS": "*"}, ASSUME)), caller=root)
            self.ok(AttachUserPolicy(name, ADMINISTRATOR), caller=root)
            self.ok(AttachRolePolicy(name, ADMINISTRATOR), caller=root)

    def pick(self, *values: Any) -> Any:
        return self.random.choice(values)

    def iam_arn(self, resource: str) -> str:
        return f"arn:aws:iam::{self.pick(ACCOUNT, ACCOUNT, ACCOUNT, OTHER_ACCOUNT)}:{resource}"

    def some_principal(self) -> str:
        return self.iam_arn(self.pick("root", *(f"{kind}/{name}" for kind in ("user", "role") for name in NAMES)))

    def condition(self) -> dict[str, Any]:
        return self.pick({}, {}, {"Condition": self.pick(*CONDITIONS)})

    def identity_policy(self) -> str:
        wildcards = "cloudtrail:" + "?*" * self.pick(1, 900, 16_000)
        return policy(allow(self.pick("*", "*", "*", "sts:*", "kms:*", wildcards)) | self.condition())

    def some_trust_policy(self, account: str) -> str:
        principal = {"AWS": self.pick("*", "*", self.some_principal())}
        provider = {"Federated": f"arn:aws:iam::{account}:oidc-provider/{GITHUB}"}
        actions = self.pick(ASSUME, ASSUME, ASSUME[:2])
        statement = {"Effect": "Allow", "Action": actions}
        web = statement | {"Principal": provider, "Condition": self.pick(*WEB_CONDITIONS)}
        return policy(statement | {"Principal": principal} | self.condition(), *self.pick([], [web]))

    def command(self, kind: type, account: str) -> commands.CommandBody:
        pick, name, other = self.pick, self.pick(*NAMES), self.pick(*NAMES)
        if kind is CreateGrant:
            more = {"retiring_principal": pick(None, self.some_principal()), "name": pick(None, "named")}
            return self.new_grant(self.some_principal(), "Decrypt", "CreateGrant", key=self.arn(self.key_id), **more)
        if kind is PutKeyPolicy:
            statements = (allow("kms:*") | {"Principal": {"AWS": who}} for who in (ACCOUNT, self.some_principal()))
            return kind(self.key_id, pick(policy(*statements), self.key(self.key_id).policy or ""))
        access_key_id = pick(*self.callers[-8:]).access_key_id
        if kind is RevokeRoleSessions:
            return pick(kind(name, ""), kind("", access_key_id))
        holder = (load_group if kind is UpdateGroup else load_user)(self.state, account, name)
        managed = pick(ADMINISTRATOR, f"arn:aws:iam::{account}:policy/{other}")
        tags = pick((), ((pick("team", "site"), pick("red", "blue")),))
        is_trust, is_new = kind is UpdateAssumeRolePolicy, kind.__name__ in PREFIXES
        values = dict.fromkeys(("user", "role", "group", "profile", "description"), name)
        values |= dict.fromkeys(("policy_name", "new_user_name", "new_group_name", "session", "client_id"), other)
        values |= {
            "unique_id": self.unique_id(PREFIXES[kind.__name__]) if is_new else holder.unique_id if holder else "",
            "path": "/",
            "new_path": pick("/", "/", "/", "/staff/"),
            "document": self.some_trust_policy(account) if is_trust else self.identity_policy(),
            "trust_policy": self.some_trust_policy(account),
            "policy": pick("", "", "", self.identity_policy()),
            "policy_arn": managed,
            "policy_arns": pick((), (), (), (managed,)),
            "permissions_boundary": None if is_new else managed,
            "set_as_default": pick(True, False),
            "version_id": pick("v1", "v2"),
            "tags": tags,
            "tag_keys": ("team",),
            "transitive_tag_keys": pick((), tuple(key for key, _ in tags)),
            "credential": self.credential("AKIA" if kind is CreateUserAccessKey else "ASIA"),
            "access_key_id": access_key_id,
            "active": pick(True, False),
            "role_arn": self.iam_arn(f"role/{name}"),
            "seconds": pick(900, 900, 3_600, 7_200),
            "session_seconds_max": pick(3_600, 7_200),
            "external_id": "",
            "web_identity": WebIdentity(URL, (("aud", (AUDIENCE,)), ("sub", (f"repo:{other}/shop",)))),
            "token_expires": self.time + 600 * SECOND,
            "url": URL,
            "provider": self.iam_arn(f"oidc-provider/{GITHUB}"),
            "client_id_list": (AUDIENCE,),
            "thumbprint_list": ("a" * 40,),
            "key": self.arn(self.key_id),
            "grant_id": pick(*self.grants[-4:]),
            "dry_run": False,
        }
        return kind(**{field: values[field] for field in kind.__struct_fields__ if field in values})

    def some_caller(self) -> commands.Caller:
        """Returns a user or a recent session, which may have been renamed or revoked since it was authenticated."""
        stored = [caller for caller in self.callers if load_access_key(self.state, caller.access_key_id)]
        users = [caller for caller in stored if caller.access_key_id.startswith("AKIA")]
        caller = self.pick(*users, *stored[-6:], self.pick(*self.callers))
        found = load_access_key(self.state, caller.access_key_id)
        return self.caller_with(found) if found and self.random.random() < 0.9 else caller

    def step(self, request_id: bytes) -> None:
        (kind,) = self.random.choices(KINDS, [WEIGHTS.get(kind.__name__, 1) for kind in KINDS])
        caller = self.some_caller()
        if kind not in (AssumeRole, GetSessionToken):
            caller = self.pick(self.caller, self.caller, self.other, caller)
        body = self.command(kind, caller.account)
        if kind is AssumeRoleWithWebIdentity:
            caller = self.web_caller(body.web_identity, body.role_arn.split(":")[4])
        outcome = self.apply(body, caller=caller, request_id=request_id)
        if outcome.ok and hasattr(body, "credential"):
            self.callers.append(self.caller_with(load_access_key(self.state, body.credential.access_key_id)))
        if outcome.ok and kind is CreateGrant:
            self.grants.append(msgspec.msgpack.decode(outcome.ok)["GrantId"])
        if self.random.random() < 0.15:
            same = [other for other in self.callers if other.principal == caller.principal]
            self.apply(body, caller=self.pick(caller, *same[-3:]), request_id=request_id)
        if self.random.random() < 0.02:
            self.pass_time(120)
            self.ok(Tick(), caller=self.region_speaks)


def write_identity_log() -> list[Step]:
    story = IdentityStory()
    for number in range(1, COMMAND_COUNT + 1):
        story.step(number.to_bytes(16))
    return [Step(entry) for entry in story.entries]
