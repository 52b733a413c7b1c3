"""Two accounts with random groups, role chains, conditions and grants, and the real decisions of all their callers."""

import asyncio
import random
from functools import partial

from keycluster.client.pagination import AsyncPages
from keycluster.cluster.schema.iam.boundaries import PutRolePermissionsBoundary
from keycluster.cluster.schema.iam.credentials import load_access_key
from keycluster.cluster.schema.iam.groups import AddUserToGroup, CreateGroup
from keycluster.cluster.schema.iam.inline_policies import PutGroupPolicy, PutRolePolicy, PutUserPolicy
from keycluster.cluster.schema.iam.roles import UpdateAssumeRolePolicy
from keycluster.cluster.wire import access
from keycluster.cluster.wire import operations as wire
from tests.support.context_on_memory import ACCOUNT, OTHER_ACCOUNT
from tests.support.policy_region import OTHER_ROOT, ROOT, PolicyRegion, allow, deny, from_address, policy
from tests.support.token_issuer import SUBJECT, URL

ISSUER = URL.removeprefix("https://")
PROVIDER = f"arn:aws:iam::{ACCOUNT}:oidc-provider/{ISSUER}"
ADMIN = allow(["kms:PutKeyPolicy", "kms:GetKeyPolicy", "kms:ListGrants", "kms:CreateGrant"], ROOT)
ADDRESSES = ("192.0.2.1", "198.51.100.1")
CONTEXTS = ({}, {"team": "red"})
SESSIONS = (("plain", ()), ("named", ()), ("plain", (("team", "red"),)))
OF_CALLERS = (
    {"IpAddress": {"aws:SourceIp": "192.0.2.0/24"}},
    {"NotIpAddress": {"aws:SourceIp": "192.0.2.0/24"}},
    {"StringEquals": {"aws:PrincipalTag/team": "red"}},
    {"StringEquals": {"aws:PrincipalAccount": OTHER_ACCOUNT}},
    {"StringNotEquals": {"aws:PrincipalAccount": ACCOUNT}},
    {"ArnLike": {"aws:PrincipalArn": "arn:aws:iam::*:*/*1"}},
    {"StringLike": {"aws:userid": "*:named"}},
    {"StringEquals": {"aws:PrincipalType": "User"}},
)
OF_KEYS = (*OF_CALLERS, *[{"StringEquals": {"kms:EncryptionContext:team": "red"}}] * 3)
OF_ROLES = (*OF_CALLERS, {"StringEquals": {"sts:RoleSessionName": "named"}})


class RegionClient:
    """The part of `KeyClient` that reports on access need. It calls the handlers of a `PolicyRegion`."""

    def __init__(self, region, caller=None):
        async def send(kind, **fields):
            return region.ask(kind(**fields), caller)

        self.get_key_access = partial(send, access.GetKeyAccessRequest)
        self.preview_key_policy = partial(send, access.PreviewKeyPolicyRequest)
        self.get_role_access = partial(send, access.GetRoleAccessRequest)
        self.get_identity_access = partial(send, access.GetIdentityAccessRequest)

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


def _name(arn):
    return arn.rpartition("/")[2]
