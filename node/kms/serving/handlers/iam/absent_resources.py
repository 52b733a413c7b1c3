"""Handlers for the IAM resources that can't exist here: passwords, MFA devices, SSH keys and the like.

Tools list them before they delete a user. The lists are empty, but authorise the caller and report a missing
user as any other read does.
"""

from typing import Final, NoReturn

from keycluster.cluster.wire import iam
from keycluster.cluster.wire.errors import NoSuchEntityException
from keycluster.node.kms.serving.framework.invocation import Handler, Invocation
from keycluster.node.kms.serving.handlers.iam.targets import targets_of, user_asked_for


def list_mfa_devices(call: Invocation, request: iam.ListMFADevicesRequest) -> iam.ListMFADevicesResponse:
    _check_user(call, request.user_name)
    return iam.ListMFADevicesResponse(mfa_devices=(), is_truncated=False)


def list_virtual_mfa_devices(
    call: Invocation, request: iam.ListVirtualMFADevicesRequest
) -> iam.ListVirtualMFADevicesResponse:
    call.authorise_on(targets_of(call).arn("mfa/"))
    return iam.ListVirtualMFADevicesResponse(virtual_mfa_devices=(), is_truncated=False)


def list_ssh_public_keys(call: Invocation, request: iam.ListSSHPublicKeysRequest) -> iam.ListSSHPublicKeysResponse:
    _check_user(call, request.user_name)
    return iam.ListSSHPublicKeysResponse(ssh_public_keys=(), is_truncated=False)


def list_signing_certificates(
    call: Invocation, request: iam.ListSigningCertificatesRequest
) -> iam.ListSigningCertificatesResponse:
    _check_user(call, request.user_name)
    return iam.ListSigningCertificatesResponse(certificates=(), is_truncated=False)


def list_service_specific_credentials(
    call: Invocation, request: iam.ListServiceSpecificCredentialsRequest
) -> iam.ListServiceSpecificCredentialsResponse:
    if request.all_users:
        call.authorise_on(targets_of(call).arn("user/"))
    else:
        _check_user(call, request.user_name)
    return iam.ListServiceSpecificCredentialsResponse(service_specific_credentials=(), is_truncated=False)


def list_account_aliases(call: Invocation, request: iam.ListAccountAliasesRequest) -> iam.ListAccountAliasesResponse:
    call.authorise_on("*")
    return iam.ListAccountAliasesResponse(account_aliases=(), is_truncated=False)


def get_login_profile(call: Invocation, request: iam.GetLoginProfileRequest) -> NoReturn:
    _no_login_profile(call, request.user_name)


def delete_login_profile(call: Invocation, request: iam.DeleteLoginProfileRequest) -> NoReturn:
    _no_login_profile(call, request.user_name)


def _no_login_profile(call: Invocation, name: str | None) -> NoReturn:
    user = targets_of(call).user(user_asked_for(call, name))
    raise NoSuchEntityException(f"Login Profile for User {user.name} cannot be found.")


def _check_user(call: Invocation, name: str | None) -> None:
    """Authorises the operation on the named user, or else on the caller, which may be the account's root."""
    if name is None and call.caller.is_root:
        call.authorise_on(call.caller.principal)
    else:
        targets_of(call).user(user_asked_for(call, name))


HANDLERS: Final[dict[str, Handler]] = {
    "iam:ListMFADevices": list_mfa_devices,
    "iam:ListVirtualMFADevices": list_virtual_mfa_devices,
    "iam:ListSSHPublicKeys": list_ssh_public_keys,
    "iam:ListSigningCertificates": list_signing_certificates,
    "iam:ListServiceSpecificCredentials": list_service_specific_credentials,
    "iam:ListAccountAliases": list_account_aliases,
    "iam:GetLoginProfile": get_login_profile,
    "iam:DeleteLoginProfile": delete_login_profile,
}
