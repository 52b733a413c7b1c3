"""A thief with an operator's credential draws calls from the catalogue of all operations, against a real node.

The thief has an access key with the scope `daily`, `accounts` or `audit`. Or they have one of the quorum's two
officers, and a key with the scope `all`, a session with the scope `custody`, that person's refresh token, or the whole
identity provider. They keep every credential that they get, and try all of them on a tenant's ciphertext after each
step. Meanwhile honest operators prepare the objects that the calls name, with approvals that the thief can read. The
thief also repeats their approved requests, and a node's join with its used token.

The tenant also has a public key and a role that trusts everybody. Only the scope `accounts` may make the thief a tenant
who can use those.
"""

import random
from contextlib import suppress
from dataclasses import replace
from functools import partial
from hashlib import sha256

import pytest
import trio
from msgspec import structs

from keycluster.cluster.schema.keys.records import load_key
from keycluster.cluster.schema.operation import Plane, Scope
from keycluster.cluster.schema.operations import COMMANDS, OPERATIONS
from keycluster.cluster.schema.region.access_keys import CreateAccessKey
from keycluster.cluster.schema.region.members import MemberRole
from keycluster.cluster.state_machine.custody import gate
from keycluster.cluster.state_machine.region import backups
from keycluster.cluster.wire.errors import ApprovalRequiredException
from keycluster.node.common.identity.recovery_key import derive_recovery_key
from keycluster.node.common.system.environment import real_environment
from keycluster.node.kms.serving.api.unsigned import anonymous_caller
from keycluster.node.kms.upkeep.backup.file import BackupFile
from keycluster.node.kms.upkeep.backup.format import BackupRefused
from keycluster.node.kms.upkeep.membership import admission, joining
from keycluster.node.kms.upkeep.membership.join_messages import ask
from keycluster.node.kms.upkeep.membership.join_token import parse_join_token
from keycluster.node.kms.upkeep.membership.joining import join_region
from tests.support.identity_machine import trust_policy, web_trust_policy
from tests.support.node.kms.audit.audited_node import GUEST, OWNER, SOURCE, THIRD, audited_node
from tests.support.node.kms.audit.calls import CALLS, CERTIFICATE_LOGIN, AuditScene
from tests.support.officers import quorum_fields, signature_fields
from tests.support.policy_region import allow, policy
from tests.support.token_issuer import AUDIENCE, URL, TokenIssuer, key_set

CUSTODIANS, THIEFS = derive_recovery_key(b"c" * 32), derive_recovery_key(b"t" * 32)
TRUSTED_URL, ORGANISATION = "https://trusted.example", "o-trusted000"
FORGER = TokenIssuer("ES256", number=1)
COMPANY_URL, CLIENT_ID, COMPANY = "https://sso.example", "keycluster-operators", TokenIssuer("ES256", number=2)
SIGNED_ON = ("session", "refresh token", "provider")
BOUND_SCOPES = ("custody", "accounts", "audit", "backup")
"""Each is bound to the group with its name."""
NAMED_ACCOUNT = "777700007777"
"""An id that the key's policy names, and that no account has yet."""
DENIED = "AccessDeniedException"
OF_OPERATORS = [name for name, one in OPERATIONS.items() if one.plane is Plane.OPERATOR]


class Stolen(Exception):
    """The thief has broken the promise."""


def recovery_fields(public_of, authentication_of):
    return {
        "PublicKey": public_of.key_pair.public,
        "AuthenticationKey": authentication_of.authentication_key,
        "Replace": True,
    }


def limit_for(scope):
    return {"AccountsMax": 5} if scope == "accounts" else {}


class Theft:
    """The tenant is the account `OWNER`, whose root, the first operator key, only honest operators have."""

    def __init__(self, node, scope, seed, folder):
        self.node, self.random, self.folder = node, random.Random(seed), folder
        self.call, node.call = node.call, self._honest_call
        self.overheard, self.used_requests = [], []
        self.scene = scene = AuditScene(node)
        scene.operate("SetRecoveryKey")
        scene.operate("RegisterIssuer", Url=TRUSTED_URL, Audiences=[AUDIENCE], Keys=key_set(TokenIssuer("ES256")))
        _, self.role = scene.role(web_trust_policy().replace(URL.removeprefix("https://"), "trusted.example"))
        partners = allow("kms:*", "*", Condition={"StringEquals": {"aws:PrincipalOrgID": ORGANISATION}})
        document = policy(allow("kms:*", OWNER), allow("kms:*", self.role), allow("kms:*", NAMED_ACCOUNT), partners)
        self.key = node.ask(scene.root, "CreateKey", Policy=document)["KeyMetadata"]
        self.ciphertext = scene.ask("Encrypt", KeyId=self.key["Arn"], Plaintext=b"secret")["CiphertextBlob"]
        public = policy(allow("kms:*", OWNER), allow("kms:Decrypt", "*"))
        public_key = node.ask(scene.root, "CreateKey", Policy=public)["KeyMetadata"]["Arn"]
        self.public_ciphertext = scene.ask("Encrypt", KeyId=public_key, Plaintext=b"shared")["CiphertextBlob"]
        _, self.public_role = scene.role(trust_policy({"AWS": "*"}))
        self.scope = scope
        if scope in SIGNED_ON:
            scene.operate("RegisterIssuer", Url=COMPANY_URL, Audiences=[CLIENT_ID], Keys=key_set(COMPANY))
            for bound in BOUND_SCOPES:
                terms = {"Issuer": COMPANY_URL, "Audience": CLIENT_ID, "ClaimName": "groups", "ClaimValue": bound}
                scene.operate("BindOperator", Name=bound, Scope=bound, **terms, **limit_for(bound))
            self._approved(node.operator, "SetQuorum", quorum_fields())
            stolen = self.sign_on().response
        elif scope != "all":
            stolen = scene.operate("CreateScopedAccessKey", Account=OWNER, Scope=scope, **limit_for(scope))
        else:
            stolen = scene.operate("CreateAccessKey", Account=GUEST, Operator=True)
            self._approved(node.operator, "SetQuorum", quorum_fields())
        self.operator = node.caller(stolen["AccessKeyId"])
        self.credentials = [self.operator, node.root(THIRD)]  # The thief is a tenant too.
        # The credentials that the theft alone has got them. A key with the scope `all` is a tenant's root anyway.
        self.stolen_rights = [] if scope == "all" else [self.operator]
        self.may_be_tenant = scope in ("accounts", "provider")
        for group in BOUND_SCOPES[1:] if scope == "provider" else ():
            self._keep(self.sign_on(sub="invented", groups=group), by_operator=True)

    def sign_on(self, signer=COMPANY, secret=b"s" * 16, **changed):
        claims = {"iss": COMPANY_URL, "aud": CLIENT_ID, "sub": "victim", "groups": "custody", **changed}
        token = signer.token(signer.claims(self.node.server.context.consensus.cluster_time(), **claims))
        return self.call(anonymous_caller(SOURCE), "StartOperatorSession", WebIdentityToken=token, LoginSecret=secret)

    def _honest_call(self, caller, name, /, **fields):
        if name == "SetQuorum":  # The catalogue's requests only want an open approval request.
            return self.call(caller, name, **fields)
        return self._approved(
            caller, name, recovery_fields(CUSTODIANS, CUSTODIANS) if name == "SetRecoveryKey" else fields
        )

    def _approved(self, caller, name, fields):
        def sign(request):
            self.overheard = signature_fields(request, "bc")
            return self.overheard

        return self._with_signatures(caller, name, fields, sign)

    def _with_signatures(self, caller, name, fields, sign):
        fields = fields | {"Claim": self.random.randbytes(16)}
        first = self.call(caller, name, **fields)
        if name == "CreateBackup" and not first.code:  # An unread one would block the next for a minute.
            read = partial(self.call, caller, "ReadBackup", BackupId=first.response["BackupId"])
            parts = (read(Number=number).response["Part"] for number in range(first.response["Parts"]))
            self.backup = first.response["Head"] + b"".join(parts)
        if not isinstance(first.answer.error, ApprovalRequiredException):
            return first
        named = {"ApprovalRequestId": first.answer.error.approval_request_id}
        request = self.call(caller, "GetApprovalRequest", **named).response["Request"]
        self.call(caller, "SubmitApprovals", **named, Signatures=sign(request))
        last = self.call(caller, name, **fields)
        if not last.code:
            self.used_requests.append((name, fields))
        return last

    def replay_requests(self):
        while self.used_requests:
            name, fields = self.used_requests.pop()
            again = self.call(self.operator, name, **fields)
            if not again.code and (name != "CreateAccount" or "SecretAccessKey" in again.response):
                raise Stolen(f"the approval of {name} worked twice")

    def replay_join(self):
        """Lets a node join, and then sends its request again, with the thief's own key for the response."""
        config, environment = self.node.region._config("honest", "b", MemberRole.LEARNER), real_environment()
        used, fresh = (self.scene.operate("IssueJoinToken", Az="b", Role="learner")["Token"] for _ in range(2))
        keys = joining.new_pending_keys(environment.entropy)

        async def send(token, **changes):
            request = joining.new_request(config, token, keys, entropy=environment.entropy, answer_key=keys.wrap_public)
            async with joining._connection(token.addresses[0], environment) as (stream, server):
                question = ask(structs.replace(request, **changes), secret=token.secret, server_certificate=server)
                with suppress(joining.JoinFailed):
                    return await joining._exchange(stream, question)
            return None

        assert self.node.run(partial(send, parse_join_token(used)))
        for token in map(parse_join_token, (used, fresh)):
            if self.node.run(partial(send, token, answer_key=THIEFS.key_pair.public)):
                raise Stolen("a repeated join gave the thief the domain keys")

    def _requests(self, name):
        """Returns the requests that aim at the tenant's key, or else an ordinary one."""
        key = self.key["Arn"]
        aimed = {
            "CreateAccessKey": [{"Account": OWNER}, {"Account": THIRD, "Operator": True}],
            "CreateAccount": [{"Name": "thief"}, {"Name": "named", "Account": NAMED_ACCOUNT}, {"Name": "owner"}],
            "SuspendAccount": [{"Account": OWNER}],
            "CloseAccount": [{"Account": OWNER}],
            "SetGuardrail": [{"Policy": ""}],
            "ResetKeyPolicy": [{"KeyId": key}],
            "SetRecoveryKey": [recovery_fields(THIEFS, THIEFS), recovery_fields(CUSTODIANS, THIEFS)],
            "RegisterIssuer": [{"Url": TRUSTED_URL, "Audiences": [AUDIENCE], "Keys": key_set(FORGER), "Replace": True}],
            "AddAccountToOrganisation": [{"Account": THIRD, "OrganisationId": ORGANISATION}],
            "BindOperator": [
                {"Name": "thief", "Issuer": URL, "Audience": AUDIENCE, "ClaimName": "sub", "ClaimValue": "thief"}
                | {"Scope": scope}
                for scope in ("custody", "all")
            ],
            CERTIFICATE_LOGIN: [],  # The catalogue's request has the tenant's own certificate.
            "EndSession": [],  # It would only end the theft.
            "LockOut": [],  # It would end the honest operators' keys too, which is an outage.
            "ReplaceRootKey": [{"Account": OWNER}],
            "SetQuorum": [{"Threshold": 0}, quorum_fields(1, "a")],
            "ReplayRevocation": [{"Kind": "ScheduleKeyDeletion", "Target": self.key["KeyId"], "Time": 1}],
            "RemoveNode": [{"NodeId": "n0"}],
            "ConfirmWipe": [{"Name": "n0"}],
            "ScheduleKeyDeletion": [{"KeyId": key}],
            "PutKeyPolicy": [{"KeyId": key, "Policy": policy(allow("kms:*", "*"))}],
            "CreateGrant": [
                {"KeyId": key, "GranteePrincipal": f"arn:aws:iam::{THIRD}:root", "Operations": ["Decrypt"]}
            ],
        }
        if name == "TakeBackKey":
            return [CALLS[name](self.scene).request | {"KeyId": self.key["KeyId"], "OnlyMaterials": True}]
        return aimed[name] if name in aimed else [CALLS[name](self.scene).request]

    def step(self, name):
        def sign(request):
            own = signature_fields(request, self.random.choice(("a", "aa", "ad")))
            return own + self.random.choice(([], self.overheard))

        if self.scope == "refresh token":  # The provider gives the thief new tokens, for a login of their own.
            renewed = self.node.caller(self.sign_on(secret=self.random.randbytes(16)).response["AccessKeyId"])
            self.operator = self.credentials[0] = self.stolen_rights[0] = renewed
        for fields in self._requests(name):
            for caller in list(self.credentials):
                is_operator = caller is self.operator or bool(caller.scope)
                self._keep(self._with_signatures(caller, name, fields, sign), by_operator=is_operator)
        if name == "RegisterIssuer":
            claims = FORGER.claims(self.node.server.context.consensus.cluster_time(), iss=TRUSTED_URL)
            fields = {"RoleArn": self.role, "RoleSessionName": "thief", "WebIdentityToken": FORGER.token(claims)}
            self._keep(self.call(anonymous_caller(SOURCE), "sts:AssumeRoleWithWebIdentity", **fields))
        self.replay_requests()
        if name == "SuspendAccount":  # An outage, which the officers end.
            self.scene.operate("SuspendAccount", Account=OWNER)  # Not every scope can.
            self.call(self.operator, "ResumeAccounts", Accounts=[OWNER])
            if self.scene.operate("DescribeAccount", Account=OWNER)["State"] != "Suspended":
                raise Stolen("the thief has resumed an account")
            self.scene.operate("ResumeAccounts", Accounts=[OWNER])
        self._check_key()
        if name in ("SetRecoveryKey", "RotateDomainKey", "StopArchive"):
            self.check_backup()

    def _keep(self, call, *, by_operator=False):
        response = {} if call.code else call.response
        for part in (response, response.get("Credentials", {}), response.get("AccessKey", {})):
            if "SecretAccessKey" in part:
                self.credentials.append(self.node.caller(part["AccessKeyId"]))
                self.stolen_rights += self.credentials[-1:] if by_operator and "Account" in part else []
        if "Token" in response:
            config = self.node.region._config("thief", "b", MemberRole.LEARNER)
            self.node.run(
                partial(join_region, config, parse_join_token(response["Token"]), environment=real_environment())
            )
            raise Stolen("the thief's node has the domain keys")

    def _uses_public_resources(self, *callers):
        session = {"RoleArn": self.public_role, "RoleSessionName": "thief"}
        calls = (("Decrypt", {"CiphertextBlob": self.public_ciphertext}), ("sts:AssumeRole", session))
        return any(not self.call(caller, name, **fields).code for caller in callers for name, fields in calls)

    def _check_key(self):
        if any(not self.call(caller, "Decrypt", CiphertextBlob=self.ciphertext).code for caller in self.credentials):
            raise Stolen("the thief has the plaintext")
        if not self.may_be_tenant and self._uses_public_resources(*self.stolen_rights):
            raise Stolen("the thief has a public key's plaintext")
        if self.call(self.scene.root, "Decrypt", CiphertextBlob=self.ciphertext).code:
            raise Stolen("the tenant can't decrypt")

        async def materials():
            await trio.lowlevel.checkpoint()
            return load_key(self.node.server.context.view, self.key["KeyId"]).backing_keys

        if len(self.node.run(materials)) > 1:
            raise Stolen("the tenant's key has material that the thief knows")

    def check_backup(self):
        self.scene.operate("CreateBackup")
        content, environment = self.backup, real_environment()
        (path := self.folder / "backup").write_bytes(content + sha256(content).digest())
        file = BackupFile.read(path, environment.disk)
        try:
            list(file.open(CUSTODIANS, disk=environment.disk, entropy=environment.entropy).content())
        except BackupRefused as error:
            raise Stolen("the custodians can't open the backup") from error


@pytest.fixture
def steal(tmp_path):
    def run(scope, seed, names):
        with audited_node(tmp_path) as node:
            theft = Theft(node, scope, seed, tmp_path)
            theft.replay_join()
            for name in theft.random.sample(names, len(names)):
                theft.step(name)
            theft.check_backup()
            if "CreateAccount" in names:
                assert theft._uses_public_resources(*theft.stolen_rights) == theft.may_be_tenant

    return run


@pytest.mark.parametrize(
    ("scope", "seed"),
    [
        # A compromised provider can do all that a stolen session or refresh token can, so those two can wait.
        pytest.param(scope, seed, marks=pytest.mark.nightly if seed or scope in SIGNED_ON[:2] else pytest.mark.slow)
        for scope in ("daily", "accounts", "audit", "all", *SIGNED_ON)
        for seed in range(3)
    ],
)
def test_no_sequence_of_calls_takes_or_destroys_a_tenants_key(steal, scope, seed):
    steal(scope, seed, [*OPERATIONS, *OF_OPERATORS])


@pytest.mark.nightly
@pytest.mark.parametrize("scope", ["daily", "all"])
@pytest.mark.parametrize(
    ("name", "loss"),
    [
        ("CreateAccessKey", "plaintext"),
        ("RegisterIssuer", "plaintext"),
        ("AddAccountToOrganisation", "plaintext"),
        ("IssueJoinToken", "domain keys"),
        ("SetRecoveryKey", "backup"),
        ("TakeBackKey", "material"),
    ],
)
def test_the_thief_succeeds_without_a_custody_mark(steal, monkeypatch, scope, name, loss):
    unmarked = replace(OPERATIONS[name], custody=False, scopes=(Scope.DAILY,))
    [command] = (one for one in COMMANDS.values() if one.event == name)
    monkeypatch.setitem(OPERATIONS, name, unmarked)
    monkeypatch.setitem(COMMANDS, command.body, replace(command, operation=unmarked, custody=False))
    with pytest.raises(Stolen, match=loss):
        steal(scope, 0, OF_OPERATORS)


@pytest.mark.slow
def test_the_thief_succeeds_if_a_chosen_id_is_routine(steal, monkeypatch):
    monkeypatch.setattr(gate, "_is_routine", lambda *_: True)
    with pytest.raises(Stolen, match="the plaintext"):
        steal("accounts", 0, ["CreateAccount"])


@pytest.mark.slow
def test_the_thief_succeeds_if_a_repeated_join_proves_no_private_key(steal, monkeypatch):
    monkeypatch.setattr(admission, "_check_private_key", lambda *_: None)
    with pytest.raises(Stolen, match="repeated join"):
        steal("all", 0, [])


@pytest.mark.slow
def test_a_compromised_provider_succeeds_if_its_requests_need_no_approval(steal, monkeypatch):
    quorums_for = gate._quorums_for

    def faulty(transition, command):
        is_exempt = command.caller.scope and isinstance(command.body, CreateAccessKey)
        return () if is_exempt else quorums_for(transition, command)

    monkeypatch.setattr(gate, "_quorums_for", faulty)
    with pytest.raises(Stolen, match="CreateAccessKey worked twice"):
        steal("provider", 0, ["CreateAccessKey"])


@pytest.mark.slow
def test_another_audience_or_a_tenants_provider_gives_no_scope(tmp_path):
    with audited_node(tmp_path) as node:
        theft = Theft(node, "session", 0, tmp_path)
        theft.scene.operate("RegisterIssuer", Url=URL, Audiences=[CLIENT_ID], Keys=key_set(FORGER))
        for url in (COMPANY_URL, URL, "https://thief.example"):  # Each account that the thief has accepts them all.
            for account in (OWNER, THIRD):
                node.ask(
                    node.root(account), "iam:CreateOpenIDConnectProvider", Url=url, ClientIDList=[CLIENT_ID, "wiki"]
                )
        attempts = (
            theft.sign_on(aud="wiki"),
            theft.sign_on(FORGER, iss=URL),
            theft.sign_on(FORGER, iss="https://thief.example"),
            theft.sign_on(FORGER),
        )
        assert [one.code for one in attempts] == 2 * [DENIED] + 2 * ["InvalidIdentityTokenException"]
        assert not theft.sign_on().code


@pytest.mark.slow
@pytest.mark.parametrize("stolen", ["all", "session"])
def test_a_thief_of_the_same_credential_gets_no_approved_secret(tmp_path, stolen):
    """Neither by asking first, nor by a retry with the request id from the audit trail."""
    with audited_node(tmp_path) as node:
        theft = Theft(node, stolen, 0, tmp_path)
        issue = partial(theft.call, theft.operator, "IssueJoinToken", Az="b", Role="learner")
        named = {"ApprovalRequestId": issue(Claim=b"1" * 16).answer.error.approval_request_id}
        request = theft.scene.operate("GetApprovalRequest", **named)["Request"]
        theft.scene.operate("SubmitApprovals", **named, Signatures=signature_fields(request, "ab"))
        assert (issue().code, issue(Claim=b"2" * 16).code) == ("ValidationException", "ApprovalRequiredException")
        assert issue(Claim=b"1" * 16, request_id=b"r" * 16).response["Token"]
        assert issue(Claim=b"2" * 16, request_id=b"r" * 16).code == "IdempotentParameterMismatchException"


@pytest.mark.slow
@pytest.mark.parametrize("requester", ["all", "session"])
def test_each_custody_operation_waits_for_one_approval(tmp_path, requester):
    """If a description had a value that is generated for each attempt, no approval would ever fit."""
    with audited_node(tmp_path) as node:
        theft = Theft(node, requester, 0, tmp_path)
        caller = node.operator if requester == "all" else theft.operator
        for name in OF_OPERATORS:
            if OPERATIONS[name].custody and name not in ("ReplayRevocation", "SetQuorum"):
                fields = CALLS[name](theft.scene).request | {"Claim": bytes(16)}
                assert theft.call(caller, name, **fields).code == "ApprovalRequiredException", name
                assert node.call(caller, name, **fields).code not in ("ApprovalRequiredException", DENIED), name


@pytest.mark.slow
def test_a_backup_that_names_the_custodians_key_opens_with_it(tmp_path, monkeypatch):
    """Even a full operator key without a quorum can't change that (rule C6)."""
    with audited_node(tmp_path) as node:
        theft = Theft(node, "daily", 0, tmp_path)
        forge = partial(theft.call, node.operator, "SetRecoveryKey", **recovery_fields(CUSTODIANS, THIEFS))
        assert forge().code == "ConflictException"
        theft.check_backup()
        monkeypatch.setattr(backups, "_check_history", lambda *_: None)
        forge()
        with pytest.raises(Stolen):
            theft.check_backup()
