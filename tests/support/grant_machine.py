"""Grants on the key state machine, by default in a region in the newest version.

machine = GrantMachine()
alice = machine.create_user("alice")
grant = machine.grant(alice, "Decrypt", equals={"app": "shop"})
assert machine.allows(machine.principal(alice), "kms:Decrypt", {"app": "shop"}) == grant
"""

from collections.abc import Mapping
from functools import partial
from typing import Any

from keycluster.cluster.authorisation.grants import GrantQuery, allowing_grant, grantee_in, use
from keycluster.cluster.policies import Principal, root, session, user
from keycluster.cluster.schema.keys.grants import CreateGrant
from keycluster.cluster.schema.records import StateWriter
from keycluster.cluster.versions import KNOWN
from tests.support.context_on_memory import ACCOUNT
from tests.support.identity_machine import IdentityMachine
from tests.support.key_machine import bytes_of


class GrantMachine(IdentityMachine):
    def __init__(self, state: StateWriter | None = None, *, version: int = KNOWN.newest) -> None:
        super().__init__(state, version=version)
        self.key_id = self.create_key().key_id
        """The default key for grants."""

    def new_grant(
        self,
        grantee: str | None,
        *operations: str,
        equals: Mapping[str, str] | None = None,
        subset: Mapping[str, str] | None = None,
        key: str = "",
        **members: Any,
    ) -> CreateGrant:
        self._numbers += 1
        other = {
            "retiring_principal": None,
            "source_arn": None,
            "name": None,
            "grantee_service_principal": None,
            "retiring_service_principal": None,
            "drawn": bytes_of("grant", self._numbers, count=32),
        }
        return CreateGrant(
            key=key or self.key_id,
            grantee_principal=grantee,
            operations=operations,
            encryption_context_subset=None if subset is None else tuple(sorted(subset.items())),
            encryption_context_equals=None if equals is None else tuple(sorted(equals.items())),
            **(other | members),
        )

    def grant(self, grantee: str | None, *operations: str, **members: Any) -> str:
        """Creates a grant and returns its id."""
        grant_id: str = self.ok(self.new_grant(grantee, *operations, **members))["GrantId"]
        return grant_id

    def principal(self, arn: str, *, session_name: str = "s") -> Principal:
        """Returns the current principal for a root, a user, or a session of a role."""
        if arn.endswith(":root"):
            return root(arn.split(":")[4])
        name = arn.rpartition("/")[2]
        if ":role/" in arn:
            return session(arn, self.role(name).unique_id, session_name)
        return user(arn, self.user(name).unique_id)

    def allows(
        self, principal: Principal, action: str | GrantQuery, context: Mapping[str, str] | None = None, key: Any = None
    ) -> str:
        """Returns the id of a grant that allows the action, or an empty string."""
        wanted = use(action, context) if isinstance(action, str) else action
        return allowing_grant(partial(grantee_in, self.state), key or self.key_id, principal, wanted)


ROOT = f"arn:aws:iam::{ACCOUNT}:root"
