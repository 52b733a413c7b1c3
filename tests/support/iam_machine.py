"""Managed policies and groups on the key state machine."""

from typing import Any

from keycluster.cluster.schema.commands import Caller
from keycluster.cluster.schema.iam.groups import CreateGroup
from keycluster.cluster.schema.iam.inline_policies import PutUserPolicy
from keycluster.cluster.schema.iam.managed_policies import CreatePolicy, load_attachment_counts, load_default_version
from keycluster.cluster.wire import iam
from tests.support.context_on_memory import ACCOUNT
from tests.support.identity_machine import IdentityMachine
from tests.support.policy_region import allow, policy

ENCRYPTS = policy(allow("kms:Encrypt"))
ADMINISTRATOR = "arn:aws:iam::aws:policy/AdministratorAccess"


class IamMachine(IdentityMachine):
    def new_policy(self, name: str, document: str = ENCRYPTS, *, path: str = "/", tags: Any = ()) -> CreatePolicy:
        return CreatePolicy(name, path, self.unique_id("ANPA"), document, "", tags)

    def create_policy(self, name: str, document: str = ENCRYPTS, **fields: Any) -> str:
        """Returns the ARN."""
        return self.ok(self.new_policy(name, document, **fields), iam.CreatePolicyResponse).policy.arn

    def new_group(self, name: str, path: str = "/") -> CreateGroup:
        return CreateGroup(name, path, self.unique_id("AGPA"))

    def create_group(self, name: str) -> str:
        """Returns the unique id."""
        return self.ok(self.new_group(name), iam.CreateGroupResponse).group.group_id

    def delegate(self, name: str, *statements: dict[str, Any]) -> Caller:
        """Creates a user with one inline policy."""
        self.create_user(name)
        self.ok(PutUserPolicy(name, "p", policy(*statements)))
        return self.caller_with(self.create_access_key(name))

    def document(self, arn: str) -> str | None:
        """Returns the document that decisions use."""
        found = load_default_version(self.state, ACCOUNT, arn)
        return None if found is None else found.document

    def uses(self, arn: str) -> tuple[int, int]:
        """Returns the number of attachments and of boundaries."""
        counts = load_attachment_counts(self.state, ACCOUNT, arn)
        return counts.attachments, counts.boundaries
