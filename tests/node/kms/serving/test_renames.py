"""After any renames, deletions and re-creations, permissions stay with the unique id or name pattern that got them."""

import json
import random
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

import msgspec
import pytest

from keycluster.cluster.raft.messages import EntryKind, encode_version
from keycluster.cluster.schema.commands import Caller
from keycluster.cluster.schema.operation import Plane
from keycluster.cluster.schema.operations import OPERATIONS
from keycluster.cluster.schema.region.clock import Tick
from keycluster.cluster.versions import KNOWN
from keycluster.cluster.wire.errors import EntityAlreadyExistsException, MalformedPolicyDocumentException
from keycluster.node.kms.serving.registry import request_type
from tests.support.context_on_memory import ACCOUNT, OTHER_ACCOUNT
from tests.support.identity_machine import trust_policy
from tests.support.policy_region import ROOT, PolicyRegion, allow, code_of, policy

NAMES, PATHS = ("ann", "bob", "eve"), ("/", "/", "/team/")
PATTERN = f"arn:aws:iam::{ACCOUNT}:user/*ann"
MANAGED = f"arn:aws:iam::{ACCOUNT}:policy/managed"


@dataclass
class Identity:
    """The model of one user or role."""

    account: str
    noun: str
    unique_id: str
    name: str
    path: str
    credentials: list[str] = field(default_factory=list)
    is_deleted: bool = False

    @property
    def arn(self) -> str:
        return f"arn:aws:iam::{self.account}:{self.noun.lower()}{self.path}{self.name}"

    @property
    def shown(self) -> str:
        return self.unique_id if self.is_deleted else self.arn


class History:
    """Changes a region and its model in step. Each way to give access has its own key, or the role `target`."""

    def __init__(self, seed: int, version: int = KNOWN.newest) -> None:
        self.draw, self.region = random.Random(seed), PolicyRegion(version)
        self.roots = {ACCOUNT: self.region.root, OTHER_ACCOUNT: self.region.other_root}
        self.brokers = {one: self.region.user("broker", allow("sts:*"), account=one) for one in self.roots}
        by_pattern = allow("kms:Encrypt", "*", Condition={"ArnLike": {"aws:PrincipalArn": PATTERN}})
        self.keys = {way: self.region.key() for way in ("policy", "grant", "group")}
        self.keys["pattern"] = self.region.key(allow("kms:*", ROOT), by_pattern)
        self.given: dict[str, list[Identity]] = {way: [] for way in ("policy", "grant", "group", "trust")}
        self.alive: list[Identity] = []
        self.limited: dict[str, bool] = {}  # Sessions under the managed policy, and whether that very policy exists.
        trust = trust_policy({"AWS": self.brokers[ACCOUNT].principal})
        self.target = self.ask("iam:CreateRole", RoleName="target", AssumeRolePolicyDocument=trust)["Role"]["Arn"]
        self.encrypts = {"PolicyDocument": policy(allow("kms:Encrypt", Resource=self.keys["group"]))}
        self.ask("iam:PutRolePolicy", RoleName="target", PolicyName="p", **self.encrypts)
        self.ask("iam:CreatePolicy", PolicyName="managed", **self.encrypts)
        self.group = "group"
        self.ask("iam:CreateGroup", GroupName=self.group)
        self.ask("iam:PutGroupPolicy", GroupName=self.group, PolicyName="p", **self.encrypts)

    def ask(self, name: str, caller: Caller | None = None, /, **fields: Any) -> Any:
        request = msgspec.convert(fields, request_type(OPERATIONS[name]))
        if OPERATIONS[name].plane is not Plane.WRITE:
            return msgspec.to_builtins(self.region.read(name, request, caller=caller))
        outcome = self.region.change(self.region.body(name, request, caller=caller), caller=caller)
        return msgspec.msgpack.decode(outcome.ok)

    def manage(self, one: Identity, action: str, **fields: Any) -> Any:
        return self.ask(f"iam:{action}", self.roots[one.account], **{f"{one.noun}Name": one.name}, **fields)

    def caller(self, access_key_id: str) -> Caller:
        return self.region.context.credential(access_key_id).caller("192.0.2.1")

    def assume(self, caller: Caller, role: str, **fields: Any) -> str:
        response = self.ask("sts:AssumeRole", caller, RoleArn=role, RoleSessionName="job", **fields)
        return response["Credentials"]["AccessKeyId"]

    # Steps

    def step(self) -> None:
        with suppress(EntityAlreadyExistsException):
            if self.alive and self.draw.random() < 0.6:
                steps = (self.rename, self.rename, self.delete, self.grant, self.join, self.name_in_policies)
                self.draw.choice(steps)(self.draw.choice(self.alive))
            else:
                steps = (self.create, self.create, self.create, self.store_again, self.replace_policy, self.move_group)
                self.draw.choice(steps)()

    def create(self) -> None:
        choose = self.draw.choice
        account, noun = choose((ACCOUNT, ACCOUNT, OTHER_ACCOUNT)), choose(("User", "User", "Role"))
        new = Identity(account, noun, "", choose(NAMES), choose(PATHS))
        trust = {"AssumeRolePolicyDocument": trust_policy({"AWS": account})} if noun == "Role" else {}
        new.unique_id = self.manage(new, f"Create{noun}", Path=new.path, **trust)[noun][f"{noun}Id"]
        document = policy(allow("kms:ListKeys" if account == ACCOUNT else "*"))
        self.manage(new, f"Put{noun}Policy", PolicyName="p", PolicyDocument=document)
        if noun == "Role":
            new.credentials = [self.assume(self.brokers[account], new.arn)]
        else:
            key = self.manage(new, "CreateAccessKey")["AccessKey"]["AccessKeyId"]
            new.credentials = [key, self.ask("sts:GetSessionToken", self.caller(key))["Credentials"]["AccessKeyId"]]
        self.alive.append(new)

    def rename(self, one: Identity) -> None:
        if one.noun == "User":
            name, path = self.draw.choice(NAMES), self.draw.choice(PATHS)
            self.manage(one, "UpdateUser", NewUserName=name, NewPath=path)
            one.name, one.path = name, path

    def delete(self, one: Identity) -> None:
        if one.noun == "User":
            self.manage(one, "DeleteAccessKey", AccessKeyId=one.credentials[0])
        if one in self.given["group"]:
            self.manage(one, "RemoveUserFromGroup", GroupName=self.group)
        self.manage(one, f"Delete{one.noun}Policy", PolicyName="p")
        self.manage(one, f"Delete{one.noun}")
        self.alive.remove(one)
        one.is_deleted = True

    def grant(self, one: Identity) -> None:
        """A grant with a name is created only once, however often it is requested."""
        principals = {"GranteePrincipal": one.arn, "RetiringPrincipal": one.arn}
        self.ask("CreateGrant", KeyId=self.keys["grant"], Operations=["Encrypt"], Name="named", **principals)
        if one not in self.given["grant"]:
            self.given["grant"].append(one)

    def join(self, one: Identity) -> None:
        if (one.account, one.noun) == (ACCOUNT, "User"):
            self.manage(one, "AddUserToGroup", GroupName=self.group)
            self.given["group"].append(one)

    def move_group(self) -> None:
        old, self.group = self.group, self.group + "x"
        self.ask("iam:UpdateGroup", GroupName=old, NewGroupName=self.group)
        self.ask("iam:CreateGroup", GroupName=old)

    def replace_policy(self) -> None:
        self.ask("iam:DeletePolicy", PolicyArn=MANAGED)
        self.ask("iam:CreatePolicy", PolicyName="managed", **self.encrypts)
        self.limited = dict.fromkeys(self.limited, False)
        self.limited[self.assume(self.brokers[ACCOUNT], self.target, PolicyArns=[{"arn": MANAGED}])] = True

    def statements(self, way: str) -> list[dict[str, Any]]:
        if way == "policy":
            return json.loads(self.ask("GetKeyPolicy", KeyId=self.keys[way])["Policy"])["Statement"]
        return json.loads(self.ask("iam:GetRole", RoleName="target")["Role"]["AssumeRolePolicyDocument"])["Statement"]

    def store(self, way: str, statements: list[dict[str, Any]]) -> None:
        if way == "policy":
            self.ask("PutKeyPolicy", KeyId=self.keys[way], Policy=policy(*statements))
        else:
            self.ask("iam:UpdateAssumeRolePolicy", RoleName="target", PolicyDocument=policy(*statements))

    def name_in_policies(self, one: Identity) -> None:
        """Edits both policies as their owner would: reads them, removes deleted principals, and adds `one`."""
        for way in ("policy", "trust"):
            first, *others = self.statements(way)
            kept = [each for each, named in zip(others, self.given[way], strict=True) if not named.is_deleted]
            self.store(way, [first, *kept, first | {"Sid": "", "Principal": {"AWS": one.arn}}])
            self.given[way] = [*(named for named in self.given[way] if not named.is_deleted), one]

    def store_again(self) -> None:
        for way in ("policy", "trust"):
            with suppress(MalformedPolicyDocumentException):  # It names a deleted principal.
                self.store(way, self.statements(way))

    # Properties

    def may_encrypt(self, access_key_id: str, way: str) -> bool:
        code = code_of(self.ask, "Encrypt", self.caller(access_key_id), KeyId=self.keys[way], Plaintext=b"x")
        return {"": True, "AccessDeniedException": False}[code]

    def check_permissions(self) -> None:
        for one in self.alive:
            credential = self.draw.choice(one.credentials)
            for way in ("policy", "grant", "group"):
                assert self.may_encrypt(credential, way) is (one in self.given[way]), (way, one)
            matches = (one.account, one.noun, one.name) == (ACCOUNT, "User", "ann")
            assert self.may_encrypt(credential, "pattern") is matches, one
            code = code_of(self.assume, self.caller(credential), self.target)
            assert code == ("" if one in self.given["trust"] else "AccessDeniedException"), one
        assert {session: self.may_encrypt(session, "group") for session in self.limited} == self.limited

    def check_names(self) -> None:
        for way in ("policy", "trust"):
            shown = [statement["Principal"]["AWS"] for statement in self.statements(way)[1:]]
            assert shown == [one.shown for one in self.given[way]]
        described = self.ask("iam:UpdateRoleDescription", RoleName="target", Description="d")["Role"]
        assert json.loads(described["AssumeRolePolicyDocument"])["Statement"] == self.statements("trust")
        grants = self.ask("ListGrants", KeyId=self.keys["grant"])["Grants"]
        for role in ("GranteePrincipal", "RetiringPrincipal"):
            assert sorted(grant[role] for grant in grants) == sorted(one.shown for one in self.given["grant"])
        for way in ("policy", "grant"):
            listed = self.ask("GetKeyAccess", KeyId=self.keys[way], ActionNames=["kms:Encrypt"])["Principals"]
            assert {one["Principal"] for one in listed} == {ROOT} | {x.arn for x in self.given[way] if not x.is_deleted}
        sessions = {one["AccessKeyId"]: one for one in self.ask("ListRoleSessions")["Sessions"]}
        for one in (one for one in self.alive if one.noun == "User"):
            assert {self.ask("sts:GetCallerIdentity", self.caller(key))["Arn"] for key in one.credentials} == {one.arn}
            if one.account == ACCOUNT:
                assert sessions[one.credentials[1]]["StartedBy"] == one.arn


@pytest.mark.slow
@pytest.mark.parametrize("check", [History.check_permissions, History.check_names])
@pytest.mark.parametrize("seed", range(20))
def test_permissions_and_shown_names_follow_unique_ids(seed: int, check) -> None:
    history = History(seed)
    for _ in range(60):
        history.step()
        check(history)


@pytest.mark.parametrize("seed", range(3))
def test_rows_from_version_3_follow_unique_ids_too(seed: int) -> None:
    history = History(seed, version=3)
    history.replace_policy()
    while len(history.alive) < 4:
        with suppress(EntityAlreadyExistsException):
            history.create()
            history.grant(history.alive[-1])
            history.name_in_policies(history.alive[-1])
    history.region.machine.apply_payload(encode_version(KNOWN.newest), EntryKind.VERSION)
    history.region.change(Tick(), caller=history.region.machine.region_speaks)
    for _ in range(30):
        history.step()
        for one in history.alive:
            history.grant(one)
        history.check_permissions()
    history.check_names()
