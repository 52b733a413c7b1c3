"""A valid request for each operation of the catalogue, with the keys and roles that its record must list."""

import os
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import cache, partial
from itertools import count
from typing import Any

import msgspec

from keycluster.cluster.schema.commands import Caller
from keycluster.cluster.schema.operations import OPERATIONS
from keycluster.cluster.schema.region.copies import load_former_place
from keycluster.cluster.schema.region.members import MemberRole
from keycluster.cluster.types import SECOND
from keycluster.node.common.identity.pki import to_pem
from keycluster.node.common.identity.recovery_key import derive_recovery_key
from tests.support.certificate_authority import Holder, certificate_trust_policy, new_ca
from tests.support.iam_requests import IAM_REQUESTS, IamScene
from tests.support.identity_machine import trust_policy, web_trust_policy
from tests.support.link_offers import made_up_offer
from tests.support.node.kms.audit.audited_node import OWNER, AuditedNode, key_policy
from tests.support.node.kms.serving.tenant_context import PASSWORD, TenantContext
from tests.support.officers import quorum_fields, signature_fields
from tests.support.policy_region import allow, policy
from tests.support.token_issuer import AUDIENCE, SUBJECT, URL, TokenIssuer, key_set
from tests.support.usual_requests import fitting_key, usual_request

Fields = dict[str, Any]
DOCUMENT = policy(allow("kms:Encrypt"))
ISSUER = TokenIssuer()
CA = new_ca()
MACHINE = CA.issue()
CERTIFICATE_LOGIN = "rolesanywhere:CreateSession"
_VALID_S = count(1_000)
"""Makes each request for a quorum differ from those that are approved already."""


@dataclass
class Prepared:
    request: Fields
    resources: tuple[str, ...] = ()
    """The resources that exist before the call. All belong to the owner's account."""


@dataclass
class AuditScene:
    """Creates a request's prerequisites in the owner's account. The accounts in `guests` may use its keys and roles."""

    node: AuditedNode
    guests: tuple[str, ...] = ()

    @property
    def root(self) -> Caller:
        return self.node.root(OWNER)

    def ask(self, operation: str, /, **fields: Any) -> Fields:
        if operation == "CreateKey":
            fields["Policy"] = key_policy(OWNER, *self.guests)
        if operation == "CreateGrant" and self.guests:
            fields["RetiringPrincipal"] = f"arn:aws:iam::{self.guests[0]}:root"
        return self.node.ask(self.root, operation, **fields)

    def operate(self, operation: str, /, **fields: Any) -> Fields:
        return self.node.ask(self.node.operator, operation, **fields)

    def user(self) -> Fields:
        user = {"UserName": self.node.name()}
        self.ask("iam:CreateUser", **user)
        return user

    def role(self, trust: str = "") -> tuple[Fields, str]:
        """Creates a role. Returns the field with its name, and its ARN, which includes a path."""
        role = {"RoleName": self.node.name()}
        trust = trust or trust_policy({"AWS": [OWNER, *self.guests]})
        return role, self.ask("iam:CreateRole", **role, Path="/team/", AssumeRolePolicyDocument=trust)["Role"]["Arn"]

    def service(self) -> Fields:
        return {"AWSServiceName": self.operate("RegisterService", Name=self.node.name())["Principal"]}

    def account(self) -> str:
        return self.operate("CreateAccount", Name=self.node.name().lower())["Account"]

    def token(self) -> str:
        self.operate("RegisterIssuer", Url=URL, Audiences=[AUDIENCE], Keys=key_set(ISSUER))
        return ISSUER.token(ISSUER.claims(self.node.server.context.consensus.cluster_time()))


def _fixed(**fields: Any) -> Callable[[AuditScene], Prepared]:
    return lambda _: Prepared(dict(fields))


def _offered_link(scene: AuditScene) -> Prepared:
    scene.operate("OfferRegionLink", PeerRegion="far", Accounts=[OWNER])
    scene.operate("RemoveRegionLink", PeerRegion="far")  # An earlier test may have accepted other keys.
    scene.operate("OfferRegionLink", PeerRegion="far", Accounts=[OWNER])
    offer = made_up_offer("far", scene.node.server.context.region, (OWNER,))
    return Prepared({"PeerRegion": "far", "Offer": offer["offer"], "Fingerprint": offer["fingerprint"]})


def _on_link(scene: AuditScene, **fields: Any) -> Prepared:
    scene.operate("AcceptRegionLink", **_offered_link(scene).request)
    return Prepared({"PeerRegion": "far", **fields})


def _organisation_account(scene: AuditScene) -> Prepared:
    scene.operate("AddAccountToOrganisation", Account=OWNER, OrganisationId="o-a1b2c3d4e5")
    return Prepared({"Account": OWNER})


def _resume_accounts(scene: AuditScene) -> Prepared:
    scene.operate("SuspendAccount", Account=(account := scene.account()))
    return Prepared({"Accounts": [account]})


def _reset_key_policy(scene: AuditScene) -> Prepared:
    key = scene.ask("CreateKey")["KeyMetadata"]
    return Prepared({"KeyId": key["KeyId"]}, (key["Arn"],))


def _revoke_grants_made_by(scene: AuditScene) -> Prepared:
    key = scene.ask("CreateKey")["KeyMetadata"]
    grantee = f"arn:aws:iam::{OWNER}:root"
    grant = scene.ask("CreateGrant", KeyId=key["Arn"], GranteePrincipal=grantee, Operations=["Decrypt"])["GrantId"]
    return Prepared(
        {"AccessKeyId": scene.root.access_key_id, "KeyId": key["KeyId"], "GrantIds": [grant]}, (key["Arn"],)
    )


def _on_key(operation: str, scene: AuditScene) -> Prepared:
    key = fitting_key(scene.ask, operation)
    request = usual_request(scene.ask, operation, key)
    if operation == "CancelKeyDeletion":
        scene.ask("ScheduleKeyDeletion", KeyId=key)
    if operation == "UpdateAlias":
        return Prepared(request, (key, scene.ask("DescribeKey", KeyId=request["AliasName"])["KeyMetadata"]["Arn"]))
    return Prepared(request, (key, request["DestinationKeyId"]) if operation == "ReEncrypt" else (key,))


def _on_user(*, has: str = "", **fields: Any) -> Callable[[AuditScene], Prepared]:
    def prepare(scene: AuditScene) -> Prepared:
        user = scene.user()
        if has == "policy":
            scene.ask("iam:PutUserPolicy", **user, PolicyName="p", PolicyDocument=DOCUMENT)
        if has == "access key":
            user["AccessKeyId"] = scene.ask("iam:CreateAccessKey", **user)["AccessKey"]["AccessKeyId"]
        return Prepared(user | fields)

    return prepare


def _on_role(*, has: str = "", **fields: Any) -> Callable[[AuditScene], Prepared]:
    def prepare(scene: AuditScene) -> Prepared:
        role, arn = scene.role()
        if has == "policy":
            scene.ask("iam:PutRolePolicy", **role, PolicyName="p", PolicyDocument=DOCUMENT)
        return Prepared(role | fields, (arn,))

    return prepare


def _create_role(scene: AuditScene) -> Prepared:
    name = scene.node.name()
    request = {"RoleName": name, "Path": "/team/", "AssumeRolePolicyDocument": trust_policy({"AWS": OWNER})}
    return Prepared(request | {"Description": "d"}, (f"arn:aws:iam::{OWNER}:role/team/{name}",))


def _assume_role(scene: AuditScene) -> Prepared:
    _, arn = scene.role()
    return Prepared({"RoleArn": arn, "RoleSessionName": "session", "ExternalId": "external"}, (arn,))


def _session(scene: AuditScene) -> Prepared:
    role = _assume_role(scene)
    session = scene.node.ask(scene.node.admin(OWNER), "sts:AssumeRole", **role.request)["Credentials"]
    return Prepared({"AccessKeyId": session["AccessKeyId"]}, role.resources)


def web_identity_request(scene: AuditScene, *, is_trusted: bool = True) -> Prepared:
    token = scene.token()
    _, arn = scene.role(web_trust_policy() if is_trusted else web_trust_policy("somebody else"))
    return Prepared({"RoleArn": arn, "RoleSessionName": "session", "WebIdentityToken": token}, (arn,))


def _new_provider(scene: AuditScene) -> Prepared:
    url, tags = f"https://{scene.node.name()}.example", [{"Key": "a", "Value": "b"}]
    return Prepared({"Url": url, "ClientIDList": [AUDIENCE], "ThumbprintList": ["a" * 40], "Tags": tags})


def _on_provider(**fields: Any) -> Callable[[AuditScene], Prepared]:
    def prepare(scene: AuditScene) -> Prepared:
        created = scene.ask("iam:CreateOpenIDConnectProvider", **_new_provider(scene).request)
        return Prepared({"OpenIDConnectProviderArn": created["OpenIDConnectProviderArn"]} | fields)

    return prepare


def _new_anchor(scene: AuditScene) -> Prepared:
    """Deletes the oldest anchors and profiles first, because an account may have only 50 anchors."""
    for noun in ("TrustAnchor", "Profile"):
        listed = scene.ask(f"rolesanywhere:List{noun}s")[f"{noun}s"]
        for one in sorted(listed, key=lambda one: one["CreatedAt"])[:-5]:
            scene.ask(f"rolesanywhere:Delete{noun}", **{f"{noun}Id": one[f"{noun}Id"]})
    return Prepared({"Name": "ca", "Source": CA.source, "Enabled": True, "Tags": [{"Key": "a", "Value": "b"}]})


def _anchor(scene: AuditScene) -> Fields:
    return scene.ask("rolesanywhere:CreateTrustAnchor", **_new_anchor(scene).request)["TrustAnchor"]


def _new_profile(_scene: AuditScene) -> Prepared:
    return Prepared({"Name": "hosts", "RoleArns": [], "Enabled": True, "SessionPolicy": DOCUMENT})


def _new_crl(scene: AuditScene) -> Prepared:
    return Prepared({"Name": "crl", "TrustAnchorArn": _anchor(scene)["TrustAnchorArn"], "CrlData": CA.crl(MACHINE)})


def _certificate_calls(noun: str, creation: str, new: Callable[[AuditScene], Prepared], **changed: Any) -> Fields:
    def prepare(fields: Fields, scene: AuditScene) -> Prepared:
        created = scene.ask(f"rolesanywhere:{creation}", **new(scene).request)[noun]
        return Prepared({f"{noun}Id": created[f"{noun}Id"], **fields})

    return {
        f"rolesanywhere:{creation}": new,
        f"rolesanywhere:List{noun}s": _fixed(PageSize=5),
        f"rolesanywhere:Update{noun}": partial(prepare, changed),
        **{f"rolesanywhere:{verb}{noun}": partial(prepare, {}) for verb in ("Get", "Enable", "Disable", "Delete")},
    }


def _on_tags(**fields: Any) -> Callable[[AuditScene], Prepared]:
    return lambda scene: Prepared({"ResourceArn": _anchor(scene)["TrustAnchorArn"], **fields})


def certificate_request(scene: AuditScene, *, is_trusted: bool = True) -> Prepared:
    anchor = _anchor(scene)["TrustAnchorArn"]
    _, role = scene.role(certificate_trust_policy(anchor, x509Subject_O="Example" if is_trusted else "Other"))
    profile = scene.ask("rolesanywhere:CreateProfile", Name="hosts", RoleArns=[role], Enabled=True)["Profile"]
    request = {"TrustAnchorArn": anchor, "ProfileArn": profile["ProfileArn"], "RoleArn": role}
    return Prepared(signed_by(MACHINE, scene.node, request), (role,))


def signed_by(holder: Holder, node: AuditedNode, request: Fields, *, late: int = 0) -> Fields:
    """Returns a CreateSession request with this holder's proof."""
    proof = holder.proof(
        node.server.context.consensus.cluster_time() // SECOND - late,
        trust_anchor_arn=request["TrustAnchorArn"],
        profile_arn=request["ProfileArn"],
        role_arn=request["RoleArn"],
    )
    return request | {"CertificateProof": msgspec.to_builtins(proof, builtin_types=(bytes,))}


def _linked_role(scene: AuditScene) -> Prepared:
    role = scene.ask("iam:CreateServiceLinkedRole", **scene.service())["Role"]
    return Prepared({"RoleName": role["RoleName"]}, (role["Arn"],))


def _deletion_status(scene: AuditScene) -> Prepared:
    role = _linked_role(scene)
    return Prepared(scene.ask("iam:DeleteServiceLinkedRole", **role.request), role.resources)


def _iam_request(operation: str, scene: AuditScene) -> Prepared:
    iam = IamScene(lambda name, **fields: scene.ask(f"iam:{name}", **fields), scene.node.name)
    return Prepared(IAM_REQUESTS[operation](iam), tuple(iam.roles))


_tenants = cache(TenantContext)


def _new_cluster(_scene: AuditScene) -> Prepared:
    context = _tenants()
    context.tenant = context.new_tenant()
    asked = msgspec.structs.replace(context.asked, cluster_id=context.tenant.cluster_id, trust_anchor=context.tenant.ca)
    return Prepared(msgspec.to_builtins(asked, builtin_types=(bytes,)))


def _cluster(scene: AuditScene) -> Prepared:
    request = _new_cluster(scene).request
    certificate = _tenants().certificate(scene.ask("RegisterHsmCluster", **request)["PublicKey"])
    scene.ask("RegisterHsmCluster", **request, ClientCertificate=certificate)
    return Prepared({"ClusterId": request["ClusterId"]})


def _new_store(scene: AuditScene) -> Prepared:
    """The account's other stores are deleted first: it may have only ten."""
    for store in scene.ask("DescribeCustomKeyStores")["CustomKeyStores"]:
        named = {"CustomKeyStoreId": store["CustomKeyStoreId"]}
        scene.node.call(scene.root, "DisconnectCustomKeyStore", **named)
        scene.ask("DeleteCustomKeyStore", **named)
    for cluster in scene.ask("ListHsmClusters")["HsmClusters"]:
        scene.ask("DeregisterHsmCluster", ClusterId=cluster["ClusterId"])
    return Prepared(
        {
            "CustomKeyStoreName": scene.node.name(),
            "CloudHsmClusterId": _cluster(scene).request["ClusterId"],
            "TrustAnchorCertificate": to_pem(_tenants().tenant.ca),
            "KeyStorePassword": PASSWORD,
        }
    )


def _on_store(*, connects: bool = False, **fields: Any) -> Callable[[AuditScene], Prepared]:
    def prepare(scene: AuditScene) -> Prepared:
        store = scene.ask("CreateCustomKeyStore", **_new_store(scene).request)
        if connects:
            scene.ask("ConnectCustomKeyStore", **store)
        return Prepared(store | fields)

    return prepare


def _recovery_key(_scene: AuditScene) -> Prepared:
    key = derive_recovery_key(os.urandom(32)).for_nodes
    return Prepared({"PublicKey": key.public_key, "AuthenticationKey": key.authentication_key, "Replace": True})


def _with_recovery_key(scene: AuditScene) -> Prepared:
    scene.operate("SetRecoveryKey", **_recovery_key(scene).request)
    return Prepared({})


def _backup(scene: AuditScene) -> Prepared:
    """A node holds one backup at a time. If it rejects a new one, an earlier test's backup is still there."""
    _with_recovery_key(scene)
    scene.node.call(scene.node.operator, "CreateBackup")
    return Prepared({"BackupId": scene.node.last_responses["CreateBackup"].backup_id, "Number": 0})


def _stored_backup(scene: AuditScene) -> Prepared:
    _with_recovery_key(scene)
    status = scene.operate("NodeStatus")
    return Prepared({"Taken": int(status["ClusterTime"]) * 10**9, "RecoveryKey": status["Backups"]["RecoveryKey"]})


def _join_token(scene: AuditScene) -> Prepared:
    issued = scene.node.call(scene.node.operator, "IssueJoinToken", Az="b", Role="learner")
    return Prepared({"TokenId": issued.records[OWNER]["responseElements"]["tokenId"]})


def _learner(scene: AuditScene) -> Prepared:
    name, region = scene.node.name(), scene.node.region
    scene.node.run(partial(region.join, name, az="b", role=MemberRole.LEARNER))
    scene.node.run(region.stop, name)
    return Prepared({"NodeId": name})


def _removed_node(scene: AuditScene) -> Prepared:
    """All calls share one, because a join is slow."""
    if not (places := scene.operate("ListFormerPlaces")["Places"]):
        name, region = _learner(scene).request["NodeId"], scene.node.region
        scene.operate("RemoveNode", NodeId=name)
        scene.node.run(region.until, lambda: load_former_place(region.node("n0").member.consensus.view, name))
        return Prepared({"Name": name})
    return Prepared({"Name": places[0]["Name"]})


def _issuer(scene: AuditScene) -> Prepared:
    return Prepared({"Url": f"https://{scene.node.name()}.example", "Audiences": [AUDIENCE], "Keys": key_set(ISSUER)})


def _registered_issuer(scene: AuditScene) -> Prepared:
    return Prepared({"Url": scene.operate("RegisterIssuer", **_issuer(scene).request)["Url"]})


def _new_binding(scene: AuditScene) -> Prepared:
    scene.token()
    terms = {"Issuer": URL, "Audience": AUDIENCE, "ClaimName": "sub", "ClaimValue": SUBJECT, "Scope": "read"}
    return Prepared({"Name": scene.node.name().lower(), "Account": OWNER, **terms})


def _binding(scene: AuditScene) -> Prepared:
    return Prepared({"Name": scene.operate("BindOperator", **_new_binding(scene).request)["Binding"]["Name"]})


def _person(scene: AuditScene) -> Prepared:
    scene.token()
    return Prepared({"Issuer": URL, "Subject": scene.node.name()})


def _revoked_person(scene: AuditScene) -> Prepared:
    person = _person(scene)
    scene.operate("RevokePerson", **person.request)
    return person


def _after_theft(scene: AuditScene, **fields: Any) -> Prepared:
    """No test that shares the node may lock its callers out, so the theft is never contained."""
    if "Theft" not in scene.operate("DescribeTheft"):
        scene.operate("DeclareTheft")
    while scene.operate("ListTheftItems", Kinds=["region-keys"])["Items"]:
        time.sleep(0.05)
    return Prepared(fields)


def _permitted(scene: AuditScene, change: str, **fields: Any) -> Prepared:
    scene.operate("PermitBulkChange", **_after_theft(scene, Change=change).request)
    return Prepared(fields)


def _exposed_key(scene: AuditScene, change: str) -> Prepared:
    key = scene.ask("CreateKey")["KeyMetadata"]
    scene.ask("RotateKeyOnDemand", KeyId=key["KeyId"])
    return Prepared(_permitted(scene, change, KeyId=key["KeyId"]).request, (key["Arn"],))


def _operator_login(scene: AuditScene) -> Prepared:
    _binding(scene)
    return Prepared({"WebIdentityToken": scene.token()})


def _on_primary(scene: AuditScene, **fields: Any) -> Prepared:
    key = scene.ask("CreateKey", MultiRegion=True)["KeyMetadata"]
    return Prepared({"KeyId": key["KeyId"], **fields}, (key["Arn"],))


def _access_key(scene: AuditScene) -> Prepared:
    return Prepared({"AccessKeyId": scene.operate("CreateAccessKey", Account=OWNER)["AccessKeyId"]})


def _approval_request(scene: AuditScene) -> Prepared:
    """Opens a request for a new quorum, which is never set."""
    refusal = scene.node.call(
        scene.node.operator, "SetQuorum", **quorum_fields(), ValidSeconds=next(_VALID_S)
    ).answer.error
    return Prepared({"ApprovalRequestId": refusal.approval_request_id})


def _approvals(scene: AuditScene) -> Prepared:
    named = _approval_request(scene).request
    return Prepared(
        named | {"Signatures": signature_fields(scene.operate("GetApprovalRequest", **named)["Request"], "ab")}
    )


_WITHOUT_FIELDS = (
    "DescribeCustody",
    "DeclareTheft",
    "DescribeTheft",
    "ListTheftItems",
    "ListOwnTheftItems",
    "ListJoinTokens",
    "ListKeys",
    "DescribeCustomKeyStores",
    "ListHsmClusters",
    "ListNodes",
    "LookupEvents",
    "GetUsage",
    "VerifyTrail",
    "NodeStatus",
    "DeliverAuditRecords",
    "TransferLeadership",
    "ListAccessKeys",
    "ListAuditHeads",
    "ConfirmTime",
    "DescribeRestore",
    "DescribeTime",
    "RotateDomainKey",
    "RenewAuthorities",
    "DescribeRotation",
    "ListOrganisationAccounts",
    "ListRegionLinks",
    "ListServices",
    "ListIssuers",
    "ListOperatorBindings",
    "ListPeople",
    "EndSession",
    "sts:GetCallerIdentity",
    "iam:ListUsers",
    "iam:ListRoles",
)

CALLS: dict[str, Callable[[AuditScene], Prepared]] = {
    **{name: partial(_on_key, name) for name, operation in OPERATIONS.items() if operation.key_states is not None},
    **dict.fromkeys(_WITHOUT_FIELDS, _fixed()),
    "ListAliases": partial(_on_key, "ListAliases"),
    "ConfirmRestore": _fixed(RevocationsRepeated=True),
    "GenerateRandom": _fixed(NumberOfBytes=8),
    "CreateKey": _fixed(Description="d", Tags=[{"TagKey": "a", "TagValue": "b"}], Policy=key_policy(OWNER)),
    "ListRetirableGrants": _fixed(RetiringPrincipal=f"arn:aws:iam::{OWNER}:root"),
    "SearchKeys": _fixed(Text="app", TagKey="team", KeyState="Enabled"),
    "GetResources": _fixed(TagFilters=[{"Key": "team", "Values": ["red"]}], ResourceTypeFilters=["kms:key"]),
    "GetAuthorizationDetails": _fixed(),
    "GetIdentityAccess": _fixed(),
    "GetRoleAccess": _fixed(RoleNames=["app"]),
    "SimulateAccess": _fixed(Principal="user/admin", ActionName="kms:ListKeys"),
    "GetCallerPermissions": _fixed(ActionNames=["kms:ListKeys"]),
    "CheckSessionClaims": _fixed(Issuers=["id.example"]),
    "RegisterHsmCluster": _new_cluster,
    "DeregisterHsmCluster": _cluster,
    "CreateCustomKeyStore": _new_store,
    "UpdateCustomKeyStore": _on_store(NewCustomKeyStoreName="renamed", KeyStorePassword=PASSWORD),
    "DeleteCustomKeyStore": _on_store(),
    "ConnectCustomKeyStore": _on_store(),
    "DisconnectCustomKeyStore": _on_store(connects=True),
    "IssueJoinToken": _fixed(Az="b", Role="learner"),
    "RevokeJoinToken": _join_token,
    "RemoveNode": _learner,
    "ListFormerPlaces": _fixed(),
    "ConfirmWipe": _removed_node,
    "AbandonKeyStore": _fixed(Account=OWNER, CustomKeyStoreId="cks-1234567890abcdef0"),
    "SetVoters": _fixed(NodeIds=["n0"]),
    "CreateAccessKey": _fixed(Account="444444444444", Operator=True),
    "CreateScopedAccessKey": _fixed(Account="444444444444", Scope="read"),
    "DeactivateAccessKey": _access_key,
    "DescribeAccount": _fixed(Account=OWNER),
    "CreateAccount": lambda scene: Prepared({"Name": scene.node.name().lower()}),
    "NameAccount": _fixed(Account=OWNER, Name="owner"),
    "ListAccounts": _fixed(),
    "ListAccountDependents": _fixed(Account=OWNER),
    "SignAccountStatement": _fixed(Account=OWNER, FilesSha256="0" * 64),
    "SuspendAccount": lambda scene: Prepared({"Account": scene.account()}),
    "ResumeAccounts": _resume_accounts,
    "CloseAccount": lambda scene: Prepared({"Account": scene.account()}),
    "GetGuardrail": _fixed(),
    "PreviewGuardrail": _fixed(Policy='{"Statement": {"Effect": "Deny", "Action": "kms:Sign", "Resource": "*"}}'),
    "SetGuardrail": _fixed(Policy=""),
    "ResetKeyPolicy": _reset_key_policy,
    "ListGrantsMadeBy": _fixed(AccessKeyId="AKIALEAKED0000000000"),
    "RevokeGrantsMadeBy": _revoke_grants_made_by,
    "SetAccountQuota": _fixed(Account=OWNER, KeysMax=5_000),
    "SimulateRequests": _fixed(Operations=["ListKeys"], Requests=[b"\x80"]),
    "SetDefaultRateLimit": _fixed(CallsPerSecond=5_000),
    "SetRecoveryKey": _recovery_key,
    "CreateBackup": _with_recovery_key,
    "ReadBackup": _backup,
    "RecordBackup": _stored_backup,
    "ReleaseKeyMaterial": _fixed(),
    "StopArchive": _fixed(),
    "AcknowledgeFork": _fixed(),
    "SetQuorum": _fixed(Threshold=0),
    "GetApprovalRequest": _approval_request,
    "SubmitApprovals": _approvals,
    "FindKeys": _fixed(References=["alias/store"]),
    "TakeBackKey": _fixed(
        KeyId="1234abcd-12ab-34cd-56ef-1234567890ab",
        Account="123456789012",
        KeySpec="SYMMETRIC_DEFAULT",
        KeyUsage="ENCRYPT_DECRYPT",
        Created=1,
        Materials=[{"BackingKeyId": bytes(16), "Plaintext": bytes(range(32)), "Created": 1, "Rotation": "INITIAL"}],
        Current=bytes(16),
    ),
    "SetPublicAddress": _fixed(Url="https://kms.example.net"),
    "DeletePublicAddress": _fixed(),
    "RegisterIssuer": _issuer,
    "ReplayRevocation": _fixed(Kind="DeregisterIssuer", Target=URL),
    "BindOperator": _new_binding,
    "UnbindOperator": _binding,
    "RevokePerson": _person,
    "LockOut": _after_theft,
    "ContainTheft": partial(_after_theft, Review="0" * 12),
    "AcceptTheftItems": partial(_after_theft, Kinds=["replacement"], Subjects=[OWNER]),
    "PermitBulkChange": partial(_after_theft, Change="replace-roots", Accounts=[OWNER]),
    "ReplaceRootKey": partial(_permitted, change="replace-roots", Account=OWNER),
    "RotateExposedKey": partial(_after_theft, KeyId="missing"),
    "DisableExposedMaterial": partial(_exposed_key, change="disable-material"),
    "EnableExposedMaterial": partial(_exposed_key, change="enable-material"),
    "ReinstatePerson": _revoked_person,
    "StartOperatorSession": _operator_login,
    "DeregisterIssuer": _registered_issuer,
    "AddAccountToOrganisation": _fixed(Account=OWNER, OrganisationId="o-a1b2c3d4e5", Path="r-ab12"),
    "RemoveAccountFromOrganisation": _organisation_account,
    "OfferRegionLink": _fixed(PeerRegion="near", Accounts=[OWNER]),
    "AcceptRegionLink": _offered_link,
    "UpdateRegionLink": partial(_on_link, AddAccounts=[OWNER]),
    "ConfirmRegionLink": _on_link,
    "RemoveRegionLink": _on_link,
    "AcceptSingleCopy": _on_primary,
    "PromoteReplica": _on_primary,
    "DropReplica": partial(_on_primary, ReplicaRegion="near"),
    "ReadmitReplica": partial(_on_primary, ReplicaRegion="near"),
    "ListRelatedKeys": _fixed(RelatedRegion="near"),
    "RegisterService": lambda scene: Prepared({"Name": scene.node.name()}),
    "iam:CreateOpenIDConnectProvider": _new_provider,
    "iam:GetOpenIDConnectProvider": _on_provider(),
    "iam:ListOpenIDConnectProviders": _fixed(),
    "iam:DeleteOpenIDConnectProvider": _on_provider(),
    "iam:AddClientIDToOpenIDConnectProvider": _on_provider(ClientID="app"),
    "iam:RemoveClientIDFromOpenIDConnectProvider": _on_provider(ClientID=AUDIENCE),
    "iam:UpdateOpenIDConnectProviderThumbprint": _on_provider(ThumbprintList=["b" * 40]),
    "iam:TagOpenIDConnectProvider": _on_provider(Tags=[{"Key": "c", "Value": "d"}]),
    "iam:UntagOpenIDConnectProvider": _on_provider(TagKeys=["a"]),
    "iam:ListOpenIDConnectProviderTags": _on_provider(),
    **_certificate_calls("TrustAnchor", "CreateTrustAnchor", _new_anchor, Source=new_ca().source),
    **_certificate_calls("Profile", "CreateProfile", _new_profile, RoleArns=[], DurationSeconds=900),
    **_certificate_calls("Crl", "ImportCrl", _new_crl, CrlData=CA.crl(MACHINE, serials=[1])),
    "rolesanywhere:TagResource": _on_tags(Tags=[{"Key": "c", "Value": "d"}]),
    "rolesanywhere:UntagResource": _on_tags(TagKeys=["a"]),
    "rolesanywhere:ListTagsForResource": _on_tags(),
    CERTIFICATE_LOGIN: certificate_request,
    "sts:AssumeRole": _assume_role,
    "sts:AssumeRoleWithWebIdentity": web_identity_request,
    "sts:GetSessionToken": lambda _: Prepared({"DurationSeconds": 900}),
    "ListRoleSessions": _on_role(),
    "RevokeRoleSessions": _session,
    "iam:CreateUser": lambda scene: Prepared({"UserName": scene.node.name(), "Path": "/team/"}),
    **{f"iam:{name}": partial(_iam_request, name) for name in IAM_REQUESTS},
    "iam:GetUser": _on_user(),
    "iam:DeleteUser": _on_user(),
    "iam:PutUserPolicy": _on_user(PolicyName="p", PolicyDocument=DOCUMENT),
    "iam:GetUserPolicy": _on_user(has="policy", PolicyName="p"),
    "iam:ListUserPolicies": _on_user(),
    "iam:DeleteUserPolicy": _on_user(has="policy", PolicyName="p"),
    "iam:CreateAccessKey": _on_user(),
    "iam:ListAccessKeys": _on_user(),
    "iam:UpdateAccessKey": _on_user(has="access key", Status="Inactive"),
    "iam:DeleteAccessKey": _on_user(has="access key"),
    "iam:CreateRole": _create_role,
    "iam:GetRole": _on_role(),
    "iam:DeleteRole": _on_role(),
    "iam:UpdateAssumeRolePolicy": _on_role(PolicyDocument=trust_policy({"AWS": OWNER})),
    "iam:PutRolePolicy": _on_role(PolicyName="p", PolicyDocument=DOCUMENT),
    "iam:GetRolePolicy": _on_role(has="policy", PolicyName="p"),
    "iam:ListRolePolicies": _on_role(),
    "iam:DeleteRolePolicy": _on_role(has="policy", PolicyName="p"),
    "iam:CreateServiceLinkedRole": lambda scene: Prepared(scene.service()),
    "iam:DeleteServiceLinkedRole": _linked_role,
    "iam:GetServiceLinkedRoleDeletionStatus": _deletion_status,
}
