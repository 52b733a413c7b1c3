"""Renders the caller as CloudTrail's `userIdentity` element.

| type | caller |
| --- | --- |
| `Root` | an account's root |
| `IAMUser` | a user; with `sessionContext` if its credentials came from GetSessionToken |
| `AssumedRole` | a role session; with `invokedBy` if a service acts for the account |
| `FederatedUser` | an operator who has signed on. `principalId` is the person's id |
| `WebIdentityUser` | a caller that presented an identity token to start a session |
| `CertificateUser` | a caller that presented a certificate. `principalId` is its SHA-256 fingerprint |
| `AWSAccount` | a principal of another account, in the trail of the account that owns the key |
| `Unknown` | unauthenticated; or, with `accountId`, an account's requests that are counted together |

Source: CloudTrail user guide, "CloudTrail userIdentity element"; IAM User Guide, "Logging IAM and AWS STS API calls".
"""

import time
from typing import Any

from keycluster.cluster.policies import LINKED_PATH
from keycluster.cluster.schema.iam.identities import IdentityKind
from keycluster.cluster.schema.iam.issuers import issuer_arn
from keycluster.cluster.types import SECOND, AccountId
from keycluster.node.kms.audit.record import CERTIFICATE_USER, AuditRecord, EarlierCaller, RecordedCaller, RoleSession

_PARTITION = "aws"


def user_identity(record: AuditRecord) -> dict[str, Any]:
    """Returns the `userIdentity` for the record of a caller's request."""
    caller, account = record.caller, record.account or record.shared_by
    if record.is_tenants_copy:
        # A person's id is a hash of their subject, so a tenant could test guesses of who the operators are.
        principal_id = _principal_id(caller) if caller is not None and caller.identity else record.shared_by
        return {"type": "AWSAccount", "principalId": principal_id, "accountId": record.shared_by}
    is_counted = caller is None and not record.access_key_id and record.version > 1  # Counts cover any principal.
    if not account or is_counted:
        return {"type": "Unknown", "accountId": account} if account else {"type": "Unknown"}
    if caller is not None and not record.access_key_id:
        return _web_identity(caller, account)
    known = {"accountId": account, "accessKeyId": record.access_key_id}
    if caller is None:
        arn = f"arn:{_PARTITION}:iam::{account}:root"
        return {"type": "Root", "principalId": account, "arn": arn, **known}
    known |= {"principalId": _principal_id(caller), "arn": caller.principal}
    if not caller.identity or not _is_session(caller):
        kind = "IAMUser" if caller.identity else "FederatedUser"
        session = {} if caller.session is None else {"sessionContext": {"attributes": _attributes(caller.session)}}
        return {"type": kind, **known, "userName": caller.principal.rpartition("/")[2], **session}
    return {"type": "AssumedRole", **known, **_of_role(caller, account)}


def session_origin(record: AuditRecord) -> list[dict[str, str]]:
    """Returns the callers that the caller's session descends from, as far as the record's account may know them."""
    if record.caller is None or record.caller.session is None:
        return []
    return [_earlier(one) for one in record.caller.session.origin if one.known_to == record.account]


def _earlier(caller: EarlierCaller) -> dict[str, str]:
    if caller.type == "WebIdentityUser":
        provider = issuer_arn(_PARTITION, AccountId(caller.known_to), caller.identity)
        return {"type": caller.type, "userName": caller.name, "identityProvider": provider}
    if caller.type == CERTIFICATE_USER:
        return _certificate(caller.identity)
    if caller.type == "AWSAccount":
        return {"type": caller.type, "accountId": caller.name}
    if caller.type == "Unknown":
        return {"type": caller.type}
    key = {"accessKeyId": caller.access_key_id} if caller.access_key_id else {}
    return {"type": caller.type, "accountId": caller.known_to, "arn": caller.name, "principalId": caller.identity} | key


def _principal_id(caller: RecordedCaller) -> str:
    if not caller.identity:  # An operator's ARN ends with `operator/PERSON/NAME`.
        return caller.principal.split("/")[1]
    return f"{caller.identity}:{caller.principal.rpartition('/')[2]}" if _is_session(caller) else caller.identity


def _is_session(caller: RecordedCaller) -> bool:
    return caller.identity.startswith(IdentityKind.ROLE.value)


def _of_role(caller: RecordedCaller, account: str) -> dict[str, Any]:
    """Returns the `sessionContext` of a role session, and `invokedBy` for a service-linked role."""
    if caller.session is None:
        return {}
    path = caller.session.role.partition(":role")[2]  # Tenants may use LINKED_PATH anywhere except at a path's start.
    service = path.split("/")[2] if path.startswith(LINKED_PATH) else ""
    invoked = {"invokedBy": service} if service else {}
    return {"sessionContext": _session_context(caller, caller.session, account), **invoked}


def _session_context(caller: RecordedCaller, session: RoleSession, account: str) -> dict[str, Any]:
    context: dict[str, Any] = {
        "sessionIssuer": {
            "type": "Role",
            "principalId": caller.identity,
            "arn": session.role,
            "accountId": account,
            "userName": session.role.rpartition("/")[2],
        },
        "attributes": _attributes(session),
    }
    if session.issuer:
        provider = issuer_arn(_PARTITION, AccountId(account), session.issuer)
        context["webIdFederationData"] = {"federatedProvider": provider, "attributes": {}}
    return context


def _attributes(session: RoleSession) -> dict[str, str]:
    begun = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(session.begun // SECOND))
    return {"creationDate": begun, "mfaAuthenticated": "false"}


def _certificate(identity: str) -> dict[str, str]:
    """`identity` is `LoginCertificate.identity`."""
    anchor, fingerprint, serial, name = identity.split("\n", 3)
    return {
        "type": CERTIFICATE_USER,
        "principalId": fingerprint,
        "userName": name,
        "serialNumber": serial,
        "identityProvider": anchor,
    }


def _web_identity(caller: RecordedCaller, account: str) -> dict[str, Any]:
    """Renders a web identity. `Caller.identity` holds its issuer, audience and subject, one per line."""
    if caller.identity.startswith("arn:aws"):
        return _certificate(caller.identity)
    issuer, *claims = caller.identity.split("\n", 2)
    provider = issuer_arn(_PARTITION, AccountId(account), issuer)
    return {
        "type": "WebIdentityUser",
        "principalId": ":".join((provider, *claims)),
        "userName": claims[-1] if claims else "",
        "identityProvider": provider,
    }
