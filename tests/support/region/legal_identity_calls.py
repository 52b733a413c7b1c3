"""Valid IAM and STS calls for users, roles and temporary credentials. See `legal_calls.py`."""

from collections.abc import Callable
from functools import partial
from typing import Any

from botocore import xform_name

from tests.support.iam_requests import IAM_REQUESTS, TAGS, WITHOUT_PASSWORD, IamScene
from tests.support.region.legal_calls import POLICY, TRUST, Call, CallScene, Members

_SESSION_POLICIES = {"Policy": POLICY, "PolicyArns": [{"arn": "arn:aws:iam::aws:policy/AdministratorAccess"}]}


def _iam_scene(scene: CallScene) -> IamScene:
    return IamScene(lambda name, **fields: getattr(scene.iam, xform_name(name))(**fields), partial(scene.name, "iam-"))


def _iam_request(operation: str, scene: CallScene) -> list[Call]:
    return [(IAM_REQUESTS[operation](_iam_scene(scene)), "NoSuchEntity" if operation in WITHOUT_PASSWORD else "")]


def _create_user(scene: CallScene) -> list[Call]:
    return [({"Path": "/team/red/", "UserName": scene.name("user-"), **TAGS, **_iam_scene(scene).boundary()}, "")]


def _create_role(scene: CallScene) -> list[Call]:
    role = {
        "Path": "/team/red/",
        "RoleName": scene.name("role-"),
        "AssumeRolePolicyDocument": TRUST,
        "Description": "what & why <é>",
        "MaxSessionDuration": 43_200,
    }
    return [(role | TAGS | _iam_scene(scene).boundary(), "")]


def _page(call: Callable[..., Any], **members: Any) -> list[Call]:
    """Returns the call for the page after the first entry."""
    return [({**members, "MaxItems": 1, "Marker": call(**members, MaxItems=1)["Marker"]}, "")]


def _users(scene: CallScene) -> list[Call]:
    scene.user(), scene.user()
    return _page(scene.iam.list_users, PathPrefix="/")


def _roles(scene: CallScene) -> list[Call]:
    scene.role(), scene.role()
    return _page(scene.iam.list_roles, PathPrefix="/")


def _user_policies(scene: CallScene) -> list[Call]:
    user = scene.user(policy_name="a")
    scene.iam.put_user_policy(UserName=user, PolicyName="b", PolicyDocument=POLICY)
    return _page(scene.iam.list_user_policies, UserName=user)


def _role_policies(scene: CallScene) -> list[Call]:
    role = scene.role(policy_name="a")
    scene.iam.put_role_policy(RoleName=role, PolicyName="b", PolicyDocument=POLICY)
    return _page(scene.iam.list_role_policies, RoleName=role)


def _access_keys(scene: CallScene) -> list[Call]:
    user = scene.user()
    scene.access_key(user), scene.access_key(user)
    return _page(scene.iam.list_access_keys, UserName=user)


def _access_key(scene: CallScene) -> Members:
    user = scene.user()
    return {"UserName": user, "AccessKeyId": scene.access_key(user)}


def _new_policy(owner: Members) -> list[Call]:
    return [(owner | {"PolicyName": "use-keys", "PolicyDocument": POLICY}, "")]


def _take_role(scene: CallScene) -> list[Call]:
    role = {"RoleArn": scene.role_to_take, "RoleSessionName": "nightly", "DurationSeconds": 900}
    tags = {"Tags": [{"Key": "team", "Value": "red"}], "TransitiveTagKeys": ["team"]}
    return [(role | {"ExternalId": "shared:7"} | _SESSION_POLICIES, ""), (role | tags, "AccessDenied")]


def _show_token(scene: CallScene) -> list[Call]:
    role = {"RoleArn": scene.web_role, "RoleSessionName": "pod", "DurationSeconds": 900}
    return [(role | {"WebIdentityToken": scene.token} | _SESSION_POLICIES, "")]


def _new_provider(scene: CallScene) -> Members:
    lists = {"ClientIDList": ["app"], "ThumbprintList": ["a" * 40], "Tags": [{"Key": "team", "Value": "red"}]}
    return {"Url": f"https://{scene.name('issuer-')}.example/tenant", **lists}


def _on_provider(**members: Any) -> Callable[[CallScene], list[Call]]:
    def calls(scene: CallScene) -> list[Call]:
        arn = scene.iam.create_open_id_connect_provider(**_new_provider(scene))["OpenIDConnectProviderArn"]
        return [({"OpenIDConnectProviderArn": arn, **members}, "")]

    return calls


def _deletion(scene: CallScene) -> list[Call]:
    task = scene.iam.delete_service_linked_role(RoleName=scene.linked_role())["DeletionTaskId"]
    return [({"DeletionTaskId": task}, "")]


IDENTITIES: dict[str, Callable[[CallScene], list[Call]]] = {
    "sts:GetCallerIdentity": lambda _: [({}, "")],
    "sts:AssumeRole": _take_role,
    "sts:AssumeRoleWithWebIdentity": _show_token,
    "sts:GetSessionToken": lambda _: [({"DurationSeconds": 900}, "")],
    **{f"iam:{name}": partial(_iam_request, name) for name in IAM_REQUESTS},
    "iam:CreateUser": _create_user,
    "iam:GetUser": lambda scene: [({"UserName": scene.user()}, "")],
    "iam:ListUsers": _users,
    "iam:DeleteUser": lambda scene: [({"UserName": scene.user()}, "")],
    "iam:CreateRole": _create_role,
    "iam:GetRole": lambda scene: [({"RoleName": scene.role()}, "")],
    "iam:ListRoles": _roles,
    "iam:DeleteRole": lambda scene: [({"RoleName": scene.role()}, "")],
    "iam:CreateServiceLinkedRole": lambda scene: [({"AWSServiceName": scene.service(), "Description": "files"}, "")],
    "iam:DeleteServiceLinkedRole": lambda scene: [({"RoleName": scene.linked_role()}, "")],
    "iam:GetServiceLinkedRoleDeletionStatus": _deletion,
    "iam:CreateOpenIDConnectProvider": lambda scene: [(_new_provider(scene), "")],
    "iam:GetOpenIDConnectProvider": _on_provider(),
    "iam:ListOpenIDConnectProviders": lambda _: [({}, "")],
    "iam:DeleteOpenIDConnectProvider": _on_provider(),
    "iam:AddClientIDToOpenIDConnectProvider": _on_provider(ClientID="other"),
    "iam:RemoveClientIDFromOpenIDConnectProvider": _on_provider(ClientID="app"),
    "iam:UpdateOpenIDConnectProviderThumbprint": _on_provider(ThumbprintList=["b" * 40]),
    "iam:TagOpenIDConnectProvider": _on_provider(Tags=[{"Key": "env", "Value": "prod"}]),
    "iam:UntagOpenIDConnectProvider": _on_provider(TagKeys=["team"]),
    "iam:ListOpenIDConnectProviderTags": _on_provider(Marker="1", MaxItems=1),
    "iam:UpdateAssumeRolePolicy": lambda scene: [({"RoleName": scene.role(), "PolicyDocument": TRUST}, "")],
    "iam:PutUserPolicy": lambda scene: _new_policy({"UserName": scene.user()}),
    "iam:GetUserPolicy": lambda scene: [({"UserName": scene.user(policy_name="a"), "PolicyName": "a"}, "")],
    "iam:ListUserPolicies": _user_policies,
    "iam:DeleteUserPolicy": lambda scene: [({"UserName": scene.user(policy_name="a"), "PolicyName": "a"}, "")],
    "iam:PutRolePolicy": lambda scene: _new_policy({"RoleName": scene.role()}),
    "iam:GetRolePolicy": lambda scene: [({"RoleName": scene.role(policy_name="a"), "PolicyName": "a"}, "")],
    "iam:ListRolePolicies": _role_policies,
    "iam:DeleteRolePolicy": lambda scene: [({"RoleName": scene.role(policy_name="a"), "PolicyName": "a"}, "")],
    "iam:CreateAccessKey": lambda scene: [({"UserName": scene.user()}, "")],
    "iam:ListAccessKeys": _access_keys,
    "iam:UpdateAccessKey": lambda scene: [(_access_key(scene) | {"Status": "Inactive"}, "")],
    "iam:DeleteAccessKey": lambda scene: [(_access_key(scene), "")],
}
