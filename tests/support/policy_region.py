"""A region that enforces policies: commands are applied, and a node serves requests from the same state.

    region = PolicyRegion()
    alice = region.user("alice", allow("kms:Encrypt"))
    key = region.key(policy=key_policy(allow("kms:*", region.root)))
    region.may(alice, EncryptRequest(key_id=key, plaintext=b"x"))

As on a real node, the caches are invalidated only for the rows that were written, so tests can detect stale entries.
"""

import json
from typing import Any

import msgspec
from msgspec.structs import replace

from keycluster.cluster.schema.commands import Caller, CommandBody
from keycluster.cluster.schema.iam.inline_policies import PutRolePolicy, PutUserPolicy
from keycluster.cluster.schema.operation import Plane
from keycluster.cluster.schema.operations import OPERATIONS
from keycluster.cluster.types import AccountId
from keycluster.cluster.versions import KNOWN
from keycluster.cluster.wire.errors import AccessDeniedException, KmsError
from keycluster.cluster.wire.operations import CreateKeyRequest, Shape
from keycluster.node.kms.serving.registry import response_type
from tests.support.applying_context import ApplyingContext
from tests.support.context_on_memory import ACCOUNT, OTHER_ACCOUNT
from tests.support.identity_machine import IdentityMachine, trust_policy

ROOT = f"arn:aws:iam::{ACCOUNT}:root"
OTHER_ROOT = f"arn:aws:iam::{OTHER_ACCOUNT}:root"


def allow(action: str | list[str], principal: str | dict[str, Any] | None = None, **elements: Any) -> dict[str, Any]:
    """Returns an Allow statement: for a key policy if it has a principal, otherwise for an identity policy."""
    statement = {"Effect": "Allow", "Action": action, "Resource": "*", **elements}
    if principal is not None:
        statement["Principal"] = {"AWS": principal} if isinstance(principal, str) and principal != "*" else principal
    return statement


def deny(action: str | list[str], principal: str | dict[str, Any] | None = None, **elements: Any) -> dict[str, Any]:
    return allow(action, principal, Effect="Deny", **elements)


def policy(*statements: dict[str, Any]) -> str:
    return json.dumps({"Version": "2012-10-17", "Statement": list(statements)})


class PolicyRegion(ApplyingContext):
    def __init__(self, version: int = KNOWN.newest) -> None:
        self.identities = IdentityMachine(version=version)
        super().__init__(self.identities)
        self.root = self.machine.caller
        self.other_root = self.machine.other

    # Callers

    def user(self, name: str, *statements: dict[str, Any], account: AccountId = ACCOUNT) -> Caller:
        root = self._root_of(account)
        self.identities.ok(self.identities.new_user(name), caller=root)
        if statements:
            self.change(PutUserPolicy(name, "own", policy(*statements)), caller=root)
        return self.user_again(name, account=account)

    def user_again(self, name: str, *, account: AccountId = ACCOUNT) -> Caller:
        """Returns a caller for an existing user, with a new access key."""
        from keycluster.cluster.schema.iam.access_keys import CreateUserAccessKey

        made = self.identities.made(
            CreateUserAccessKey(name, self.identities.credential("AKIA")), caller=self._root_of(account)
        )
        self.hear()
        return self.identities.caller_with(made)

    def session(self, role: str, *statements: dict[str, Any]) -> Caller:
        """Returns a session of a new role, assumed by a new user."""
        traveller = self.identities.traveller(f"{role}-traveller")
        trusts = trust_policy({"AWS": traveller.principal})
        self.identities.ok(self.identities.new_role(role, trust_policy=trusts))
        if statements:
            self.change(PutRolePolicy(role, "own", policy(*statements)))
        begun = self.identities.made(self.identities.new_session(role), caller=traveller)
        self.hear()
        return self.identities.caller_with(begun)

    def _root_of(self, account: AccountId) -> Caller:
        return self.root if account == ACCOUNT else self.other_root

    # Requests

    def key(self, *statements: dict[str, Any], caller: Caller | None = None, **members: Any) -> str:
        """Creates a key and returns its ARN. Without statements it has the default policy."""
        if statements:
            members = {"policy": policy(*statements), "bypass_policy_lockout_safety_check": True, **members}
        created = self.ask(CreateKeyRequest(**members), caller)
        arn: str = created.key_metadata.arn
        return arn

    def change(self, body: CommandBody, *, caller: Caller | None = None) -> Any:
        """Applies a command and invalidates the node's caches. Raises the command's error if it is rejected."""
        outcome = self.machine.apply(body, caller=caller)
        self.hear()
        refusal = outcome.error()
        if refusal is not None:
            raise refusal
        return outcome

    def hear(self) -> None:
        """Invalidates the node's caches for the rows written since the last call."""
        touched = sorted(self.machine.state.touched)
        self.machine.state.touched.clear()
        self.context.invalidate(touched)

    def ask(self, request: Shape, caller: Caller | None = None) -> Any:
        """Runs the operation that the request's type names. Writes go through a command, as on a node."""
        operation = OPERATIONS[type(request).__name__.removesuffix("Request")]
        if operation.plane is not Plane.WRITE:
            return self.read(operation.name, request, caller=caller)
        outcome = self.change(self.body(operation.name, request, caller=caller), caller=caller)
        return msgspec.msgpack.decode(outcome.ok, type=response_type(operation))

    def refusal(self, request: Shape, caller: Caller) -> str:
        """Returns the AccessDenied message, or an empty string if the request is allowed."""
        try:
            self.ask(request, caller)
        except AccessDeniedException as refused:
            return refused.message or "refused"
        return ""

    def may(self, caller: Caller, request: Shape) -> bool:
        return not self.refusal(request, caller)


def code_of(call: Any, *arguments: Any, **named: Any) -> str:
    """Returns the call's error code, or an empty string on success."""
    try:
        call(*arguments, **named)
    except KmsError as refused:
        return refused.code
    return ""


def from_address(caller: Caller, source: str, *, secure: bool = True) -> Caller:
    return replace(caller, source=source, secure=secure)
