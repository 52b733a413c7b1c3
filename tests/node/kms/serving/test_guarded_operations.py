"""Everything that a tenant causes obeys the guardrail and a suspension (decisions/accounts.md, A3 and A8)."""

import pytest

from keycluster.cluster.schema.accounts.guardrail import SetGuardrail
from keycluster.cluster.schema.accounts.lifecycle import SuspendAccount
from keycluster.cluster.schema.declaration import SentBy
from keycluster.cluster.schema.iam.instance_profiles import AddRoleToInstanceProfile, CreateInstanceProfile
from keycluster.cluster.schema.iam.oidc_providers import CreateProvider
from keycluster.cluster.schema.operation import Plane
from keycluster.cluster.schema.operations import COMMANDS, OPERATIONS
from keycluster.node.kms.serving.api.route import Route
from keycluster.node.kms.serving.handlers.audit.trails import TRAIL_HANDLERS
from tests.support.certificate_machine import CertificateMachine, new_anchor, new_profile
from tests.support.cluster.related_regions import A, B, RelatedRegions, hand_over, replicate, with_replicas
from tests.support.context_on_memory import ACCOUNT
from tests.support.identity_machine import IdentityMachine, trust_policy, web_trust_policy
from tests.support.node.kms.audit.audited_node import OWNER, audited_node
from tests.support.node.kms.audit.calls import CALLS, AuditScene
from tests.support.policy_region import ROOT, deny, policy
from tests.support.token_issuer import AUDIENCE, URL

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]
OF_TENANTS = [
    name for name, one in OPERATIONS.items() if one.plane is not Plane.OPERATOR and name != "StartOperatorSession"
]
ONLY_IN_AWS_API = ("DescribeTrails", "ListPublicKeys")


def trail_route(name):
    operation, request, handler = next(each for each in TRAIL_HANDLERS if each[0].name == name)
    return operation, handler, lambda _: request()


def test_every_operation_is_denied(tmp_path):
    found = {}
    with audited_node(tmp_path) as node:
        scene = AuditScene(node)
        node.admin(OWNER)
        dispatch = node.server.dispatch
        for name in ONLY_IN_AWS_API:  # `call` uses the native routes.
            dispatch.native_routes[name] = Route(*trail_route(name))
        for name in (*OF_TENANTS, *ONLY_IN_AWS_API):
            request = {} if name in ONLY_IN_AWS_API else CALLS[name](scene).request
            scene.operate("SetGuardrail", Policy=policy(deny("*")))
            found[name, "guardrail"] = node.call(scene.root, name, **request).code
            scene.operate("SetGuardrail", Policy="")
            scene.operate("SuspendAccount", Account=OWNER)
            found[name, "suspension"] = node.call(scene.root, name, **request).code
            scene.operate("ResumeAccounts", Accounts=[OWNER])
    assert {at: code for at, code in found.items() if code != "AccessDeniedException"} == {
        ("sts:GetCallerIdentity", "guardrail"): "",
        ("ListNodes", "guardrail"): "",
        ("EndSession", "guardrail"): "ValidationException",  # It only gives access up, and the root has no session.
    }


def new_replica(**fields):
    regions = RelatedRegions()

    def succeeds():
        regions.run(A, replicate(B, **fields))
        return regions.key(B) is not None

    return regions[B], succeeds


def new_primary():
    regions = with_replicas(B)

    def succeeds():
        regions.run(A, hand_over(B))
        assert len(regions.primaries()) == 1
        return regions.primaries() == [B]

    return regions[B], succeeds


def in_one_region(machine, body, **how):
    return machine, lambda: machine.apply(body, **how).error_code is None


def login():
    machine = IdentityMachine()
    machine.register_issuer()
    machine.ok(CreateProvider(URL, (AUDIENCE,), (), ()))
    machine.create_role("pod", trust_policy=web_trust_policy())
    body = machine.new_web_session("pod")
    return in_one_region(machine, body, caller=machine.web_caller(body.web_identity))


def tagged_session():
    machine = IdentityMachine()
    alice = machine.traveller()
    machine.create_role(
        "app", trust_policy=trust_policy({"AWS": alice.principal}, ["sts:AssumeRole", "sts:TagSession"])
    )
    return in_one_region(machine, machine.new_session("app", tags=(("a", "b"),)), caller=alice)


def tagged_key():
    machine = IdentityMachine()
    return in_one_region(machine, machine.new_create_key(tags=(("a", "b"),)))


def tagged_identity(kind):
    machine = IdentityMachine()
    return in_one_region(machine, getattr(machine, f"new_{kind}")("app", tags=(("a", "b"),)))


def passed_role():
    machine = IdentityMachine()
    machine.create_role("app", trusts=ROOT)
    machine.ok(CreateInstanceProfile("hosts", "/", machine.unique_id("AIPA"), ()))
    return in_one_region(machine, AddRoleToInstanceProfile("hosts", "app"))


def certificate_login():
    machine = CertificateMachine()
    body, caller = machine.new_login()
    return in_one_region(machine, body, caller=caller)


def of_certificates(body):
    return lambda: in_one_region(IdentityMachine(), body)


INDIRECT = {
    "a certificate starts a session": ("rolesanywhere:CreateSession", certificate_login),
    "a certificate assumes a role": ("sts:AssumeRole", certificate_login),
    "a new anchor gets tags": ("rolesanywhere:TagResource", of_certificates(new_anchor(tags=(("a", "b"),)))),
    "a profile gets a role": ("iam:PassRole", of_certificates(new_profile())),
    "a replica arrives": ("kms:CreateKey", new_replica),
    "a replica arrives with tags": ("kms:TagResource", lambda: new_replica(tags=(("a", "b"),))),
    "a replica becomes the primary": ("kms:UpdatePrimaryRegion", new_primary),
    "a token starts a session": ("sts:AssumeRoleWithWebIdentity", login),
    "a session gets tags": ("sts:TagSession", tagged_session),
    "a new key gets tags": ("kms:TagResource", tagged_key),
    "a new user gets tags": ("iam:TagUser", lambda: tagged_identity("user")),
    "a new role gets tags": ("iam:TagRole", lambda: tagged_identity("role")),
    "a role is passed": ("iam:PassRole", passed_role),
}
"""The actions that a tenant causes without a signed call of their own operation in this region."""

CARRY_A_CALL = {"ReceiveKeyReport", "AssumeRoleWithWebIdentity", "CreateSession"}
FINISH_A_CALL = {
    "CompleteKeyDeletion", "RotateKeyAutomatically", "DeleteExpiredKeyMaterial", "ForgetImportTokens",
    "ChooseKeyStorePassword", "EndConnecting", "ForgetHsmKeys",
}  # fmt: skip
"""They do what an authorised call has scheduled."""
SUBJECTS_OF_TENANTS = (".keys.", ".iam.", ".key_stores", ".multi_region.", ".roles_anywhere.")
OF_THE_REGION = {
    "NoteKeyUses", "NoteKeyStoreOutage", "UpdateHsmMembers", "ActivateRegionLink", "UpdateLinkedRegion",
    "NoteComparison", "RequestIssuerKeys", "NoteIssuerFetch", "UpdateIssuerKeys",
}  # fmt: skip


def test_every_command_without_an_access_key_has_answered_the_rule():
    """If a new one carries a tenant's call, it needs an entry in `INDIRECT`."""
    unsigned = (body for body, declared in COMMANDS.items() if declared.sent_by in (SentBy.REGION, SentBy.TOKEN))
    found = {body.__name__ for body in unsigned if any(name in body.__module__ for name in SUBJECTS_OF_TENANTS)}
    assert found == CARRY_A_CALL | FINISH_A_CALL | OF_THE_REGION


@pytest.mark.parametrize("path", INDIRECT)
def test_every_indirect_path_is_denied(path):
    action, prepare = INDIRECT[path]
    for body, is_allowed in (
        (SetGuardrail(policy(deny("kms:Sign"))), True),
        (SetGuardrail(policy(deny(action))), False),
        (SuspendAccount(ACCOUNT), False),
    ):
        machine, succeeds = prepare()
        machine.ok(body)
        assert succeeds() is is_allowed, body
