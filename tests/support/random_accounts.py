"""Two accounts with random groups, role chains, conditions and grants, and the real decisions of all their callers."""

import asyncio
import random
from functools import partial
from types import SimpleNamespace

from msgspec.structs import replace

from keycluster.client.pagination import AsyncPages
from keycluster.cluster.schema.iam.boundaries import PutRolePermissionsBoundary
from keycluster.cluster.schema.iam.credentials import load_access_key
from keycluster.cluster.schema.iam.groups import AddUserToGroup, CreateGroup
from keycluster.cluster.schema.iam.inline_policies import PutGroupPolicy, PutRolePolicy, PutUserPolicy
from keycluster.cluster.schema.iam.roles import UpdateAssumeRolePolicy
from keycluster.cluster.wire import access, iam
from keycluster.cluster.wire import operations as wire
from tests.support.context_on_memory import ACCOUNT, OTHER_ACCOUNT
from tests.support.policy_region import OTHER_ROOT, ROOT, PolicyRegion, allow, code_of, deny, from_address, policy
from tests.support.token_issuer import SUBJECT, URL

ISSUER = URL.removeprefix("https://")
PROVIDER = f"arn:aws:iam::{ACCOUNT}:oidc-provider/{ISSUER}"
ADMIN = allow(["kms:PutKeyPolicy", "kms:GetKeyPolicy", "kms:ListGrants", "kms:CreateGrant"], ROOT)
ADDRESSES = ("192.0.2.1", "198.51.100.1")
CONTEXTS = ({}, {"team": "red"})
SESSIONS = (("plain", ()), ("named", ()), ("plain", (("team", "red"),)), ("limited", ()))
LIMIT = policy(allow("sts:*"))
"""The session policy of a session named `limited`."""
OF_CALLERS = (
    {"IpAddress": {"aws:SourceIp": "192.0.2.0/24"}},
    {"NotIpAddress": {"aws:SourceIp": "192.0.2.0/24"}},
    {"StringEquals": {"aws:PrincipalTag/team": "red"}},
    {"StringEquals": {"aws:PrincipalAccount": OTHER_ACCOUNT}},
    {"StringNotEquals": {"aws:PrincipalAccount": ACCOUNT}},
    {"ArnLike": {"aws:PrincipalArn": "arn:aws:iam::*:*/*1"}},
    {"ArnLike": {"aws:PrincipalArn": f"arn:aws:iam::{OTHER_ACCOUNT}:role/*"}},
    {"ArnNotLike": {"aws:PrincipalArn": f"arn:aws:iam::{ACCOUNT}:role/*"}},
    {"StringLike": {"aws:userid": "*:named"}},
    {"StringEquals": {"aws:PrincipalType": "User"}},
)
OF_KEYS = (*OF_CALLERS, *[{"StringEquals": {"kms:EncryptionContext:team": "red"}}] * 3)
OF_ROLES = (*OF_CALLERS, {"StringEquals": {"sts:RoleSessionName": "named"}})
BY_KEY = (
    {"StringEquals": {"aws:ResourceTag/team": "red"}},
    {"StringNotEquals": {"aws:ResourceTag/Team": ["red", "green"]}},
    {"StringEqualsIfExists": {"aws:ResourceTag/team": "${aws:PrincipalTag/team}"}},
    {"StringLike": {"aws:ResourceTag/name": "key1*"}},
    {"StringEqualsIgnoreCase": {"aws:ResourceTag/name": "KEY2"}},
    {"Null": {"aws:ResourceTag/team": "true"}},
    {"ForAnyValue:StringLike": {"kms:ResourceAliases": ["alias/app/*", "alias/db/3"]}},
    {"ForAllValues:StringNotLike": {"kms:ResourceAliases": "alias/db/?"}},
    {"Bool": {"kms:MultiRegion": "true"}},
    {"StringEquals": {"kms:KeyUsage": "SIGN_VERIFY", "aws:RequestedRegion": "us-east-1"}},
)
SIGNING = {"key_spec": "ECC_NIST_P256", "key_usage": "SIGN_VERIFY"}
AUDITED = allow(["kms:Describe*", "kms:Get*", "kms:List*", "kms:PutKeyPolicy"], ROOT)


class RegionClient:
    """The part of `KeyClient` that reports on access need. It calls the handlers of a `PolicyRegion`."""

    def __init__(self, region, caller=None):
        async def send(kind, **fields):
            return region.ask(kind(**fields), caller)

        self.get_key_access = partial(send, access.GetKeyAccessRequest)
        self.preview_key_policy = partial(send, access.PreviewKeyPolicyRequest)
        self.get_role_access = partial(send, access.GetRoleAccessRequest)
        self.get_identity_access = partial(send, access.GetIdentityAccessRequest)
        self.get_authorization_details = partial(send, access.GetAuthorizationDetailsRequest)
        self.list_role_sessions = partial(send, access.ListRoleSessionsRequest)
        self.search_keys = partial(send, access.SearchKeysRequest)
        self.list_grants = partial(send, wire.ListGrantsRequest)
        self.describe_key = partial(send, wire.DescribeKeyRequest)

        async def read_iam(kind, **fields):
            return region.read(f"iam:{kind.__name__.removesuffix('Request')}", kind(**fields), caller=caller)

        self.iam = SimpleNamespace(
            get_group=partial(read_iam, iam.GetGroupRequest),
            list_users=partial(read_iam, iam.ListUsersRequest),
            list_roles=partial(read_iam, iam.ListRolesRequest),
            list_access_keys=partial(read_iam, iam.ListAccessKeysRequest),
            get_access_key_last_used=partial(read_iam, iam.GetAccessKeyLastUsedRequest),
        )

    def paginate(self, method, **fields):
        return AsyncPages(partial(method, **fields))

    def run(self, report, *arguments, **named):
        return asyncio.run(report(self, *arguments, **named))  # The handlers' slow work runs Trio.


class RandomAccounts:
    def __init__(self, seed):
        self.draw, self.region = random.Random(seed), PolicyRegion()
        region, machine = self.region, self.region.identities
        machine.register_issuer()
        self.key = region.key()
        encrypt = partial(wire.EncryptRequest, key_id=self.key, plaintext=b"x")
        self._blobs = [region.ask(encrypt(encryption_context=each)).ciphertext_blob for each in CONTEXTS]
        sizes = {ACCOUNT: 4, OTHER_ACCOUNT: 2}
        self.users = [region.user(f"user{n}", account=account) for account in sizes for n in range(sizes[account])]
        self.roles = [f"arn:aws:iam::{account}:role/role{n}" for account in sizes for n in range(sizes[account])]
        for arn in self.roles:
            self._change(arn, machine.new_role(_name(arn), tags=self.draw.choice([(), (("team", "red"),)])))
        sessions = [arn.replace(":iam:", ":sts:").replace(":role/", ":assumed-role/") + "/named" for arn in self.roles]
        self._names = [*(user.principal for user in self.users), *self.roles * 2, *sessions[::2], ROOT, OTHER_ROOT]
        self._add_policies()
        for _ in range(self.draw.randint(0, 2)):
            constraints = self.draw.choice([None, wire.GrantConstraints(encryption_context_subset=CONTEXTS[1])])
            fields = {"grantee_principal": self.draw.choice(self._names), "constraints": constraints}
            region.ask(wire.CreateGrantRequest(key_id=self.key, operations=("Decrypt",), **fields))

    def _change(self, arn, body):
        self.region.change(body, caller=self.region.root if ACCOUNT in arn else self.region.other_root)

    def _add_policies(self):
        draw, machine = self.draw, self.region.identities
        self._change(ROOT, CreateGroup("team", "/", machine.unique_id("AGPA")))
        self._change(ROOT, PutGroupPolicy("team", "own", self._identity_policy()))
        for user in self.users:
            self._change(user.principal, PutUserPolicy(_name(user.principal), "own", self._identity_policy()))
            if user.account == ACCOUNT and draw.random() < 0.4:
                self._change(ROOT, AddUserToGroup("team", _name(user.principal)))
        for arn in self.roles:
            self._change(arn, PutRolePolicy(_name(arn), "own", self._identity_policy()))
            self._change(arn, UpdateAssumeRolePolicy(_name(arn), self._trust_policy()))
            if draw.random() < 0.1:
                self._change(arn, PutRolePermissionsBoundary(_name(arn), "arn:aws:iam::aws:policy/ReadOnlyAccess"))

    def _statement(self, actions, conditions, *, has_principal=False):
        draw = self.draw
        statement = (deny if draw.random() < 0.12 else allow)(actions)
        if draw.random() < 0.35:
            statement["Condition"] = draw.choice(conditions)
        if has_principal:
            names = draw.sample(self._names, draw.randint(1, 2)) + [ROOT] * (draw.random() < 0.25)
            statement["Principal"] = "*" if draw.random() < 0.06 else {"AWS": sorted(set(names))}
        return statement

    def _identity_policy(self):
        statements = [allow("kms:Sign")]
        if self.draw.random() < 0.4:
            statements.append(self._statement("kms:Decrypt", OF_KEYS))
        for _ in range(self.draw.randint(0, 2)):
            resources = self.draw.sample(
                [*self.roles, "*", f"arn:aws:iam::{ACCOUNT}:role/*", "arn:aws:iam::*:role/*1"], 2
            )
            element = "NotResource" if self.draw.random() < 0.1 else "Resource"
            statement = self._statement(["sts:AssumeRole", "sts:TagSession"], OF_ROLES)
            del statement["Resource"]
            statements.append(statement | {element: resources})
        return policy(*statements)

    def _trust_policy(self):
        actions = ["sts:AssumeRole", "sts:TagSession"]
        statements = [self._statement(actions, OF_ROLES, has_principal=True) for _ in range(self.draw.randint(1, 3))]
        if self.draw.random() < 0.2:
            condition = {"StringEquals": {f"{ISSUER}:sub": self.draw.choice([SUBJECT, SUBJECT, "other"])}}
            statements.append(allow("sts:AssumeRoleWithWebIdentity", {"Federated": PROVIDER}, Condition=condition))
        return policy(*({name: value for name, value in each.items() if name != "Resource"} for each in statements))

    def add_keys(self, count):
        """Adds keys that share few policies, and identity policies that tell keys apart in every possible way."""
        draw, region, keys = self.draw, self.region, [self.key]
        delegating = [allow("kms:*", ROOT), allow("kms:Decrypt", ROOT, Condition=draw.choice(BY_KEY[:6]))]
        policies = [[draw.choice(delegating), *(self.key_statement() for _ in range(size))] for size in (0, 0, 1, 2)]
        for number in range(count):
            values = {"team": draw.choice(["red", "blue", "", None]), "name": f"key{number}"}
            tags = tuple(wire.Tag(tag_key=name, tag_value=value) for name, value in values.items() if value is not None)
            keys.append(key := region.key(tags=tags, **draw.choice([{}, {}, {"multi_region": True}, SIGNING])))
            for name in draw.sample(["app", "db"], draw.randint(0, 2)):
                region.ask(wire.CreateAliasRequest(alias_name=f"alias/{name}/{number}", target_key_id=key))
            for _ in range(draw.choice([0, 0, 0, 1, 10])):
                constraints = draw.choice([None, wire.GrantConstraints(encryption_context_subset=CONTEXTS[1])])
                fields = {"grantee_principal": draw.choice(self._names), "constraints": constraints}
                code_of(region.ask, wire.CreateGrantRequest(key_id=key, operations=("Decrypt",), **fields))
            resource = {"Resource": draw.choice(["*", "*", key, keys[0]])}
            statements = [each | resource for each in draw.choice(policies)]
            region.ask(wire.PutKeyPolicyRequest(key_id=key, policy=policy(AUDITED, *statements)))
        for arn in (*(user.principal for user in self.users), *self.roles):
            statements = [self._statement(["kms:Decrypt", "kms:Sign"], BY_KEY) for _ in range(2)]
            for each in statements:
                patterns = [*keys, *(f"arn:aws:kms:*:*:key/{key.rpartition('/')[2]}" for key in keys), "*", "*"]
                patterns += ["arn:aws:kms:*:*:key/mrk-*", "arn:aws:kms:*:*:alias/app", "arn:aws:kms:*:*:*1*"]
                del each["Resource"]
                each["NotResource" if draw.random() < 0.25 else "Resource"] = draw.sample(patterns, 3)
            kind = PutUserPolicy if ":user/" in arn else PutRolePolicy
            self._change(arn, kind(_name(arn), "keys", policy(*statements)))
        return keys

    def key_statement(self):
        statement = self._statement("kms:Decrypt", OF_KEYS, has_principal=True)
        if statement["Effect"] == "Deny" and statement["Principal"] != "*" and self.draw.random() < 0.2:
            statement["NotPrincipal"] = statement.pop("Principal")
        return statement

    def put_key_policy(self, text):
        self.region.ask(wire.PutKeyPolicyRequest(key_id=self.key, policy=text))

    def reachable(self):
        """Returns, by each user's ARN and the provider's, all callers that it can become by real AssumeRole calls."""
        machine, callers, edges = (
            self.region.identities,
            {user.principal: user for user in self.users},
            {PROVIDER: set()},
        )

        def start(source, target, body, caller):
            if machine.apply(body, caller=caller).error() is None:
                edges[source].add(target)
                callers.setdefault(
                    target, machine.caller_with(load_access_key(machine.state, body.credential.access_key_id))
                )

        for arn in (arn for arn in self.roles if ACCOUNT in arn):
            for name in ("plain", "named"):
                body = machine.new_web_session(_name(arn), session=name)
                start(PROVIDER, (arn, name, ()), body, machine.web_caller(body.web_identity))
        while source := next((each for each in callers if each not in edges), None):
            edges[source] = set()
            for target in ((arn, *session) for arn in self.roles for session in SESSIONS):
                for address in ADDRESSES:
                    if target not in edges[source]:
                        body = machine.new_session("", role_arn=target[0], session=target[1], tags=target[2])
                        body = replace(body, policy=LIMIT if target[1] == "limited" else "")
                        start(source, target, body, from_address(callers[source], address))
        self.region.hear()
        found = {}
        for origin in (PROVIDER, *(user.principal for user in self.users)):
            reached = [origin]
            for node in reached:
                reached += sorted(edges[node].difference(reached))
            found[origin] = [callers[node] for node in reached if node in callers]
        return found

    def decisions(self, caller):
        """Returns whether the caller can really decrypt, for each address and encryption context."""
        return tuple(
            self.region.may(
                from_address(caller, address), wire.DecryptRequest(ciphertext_blob=blob, encryption_context=context)
            )
            for address in ADDRESSES
            for blob, context in zip(self._blobs, CONTEXTS, strict=True)
        )


def entries_for(arn):
    """Returns the entries that may stand for a principal."""
    role = arn.replace(":sts:", ":iam:").replace(":assumed-role/", ":role/").rpartition("/")[0]
    return {arn, role} | ({OTHER_ROOT, "*"} if OTHER_ACCOUNT in arn else set())


def _name(arn):
    return arn.rpartition("/")[2]
