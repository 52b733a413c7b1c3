"""Chains of role sessions on the key state machine."""

import pytest

from keycluster.cluster.schema.commands import Caller
from keycluster.cluster.schema.iam.access_keys import CreateUserAccessKey
from keycluster.cluster.schema.iam.credentials import AccessKeyRecord
from keycluster.cluster.schema.iam.identities import load_identity_counts
from keycluster.cluster.schema.iam.inline_policies import PutUserPolicy
from keycluster.cluster.schema.region.clock import Tick
from keycluster.cluster.state_machine.iam.session_rows import needs_cleanup
from tests.support.context_on_memory import ACCOUNT
from tests.support.identity_machine import MAY_TAKE_ROLES, IdentityMachine, trust_policy


class SessionMachine(IdentityMachine):
    """Has the user alice, and the roles a, b and c, which trust every principal."""

    def __init__(self, **how) -> None:
        super().__init__(**how)
        self.alice = self.traveller()
        self._probe = self.new_create_key()
        for name in "abc":
            self.open_role(name)

    def open_role(self, name: str) -> None:
        self.create_role(name, trust_policy=trust_policy({"AWS": "*"}))

    def assume(self, role: str, by: Caller | AccessKeyRecord, **fields) -> AccessKeyRecord:
        return self.made(
            self.new_session(role, **fields), caller=by if isinstance(by, Caller) else self.caller_with(by)
        )

    def works(self, session: AccessKeyRecord) -> bool:
        """The session has no permissions, so AccessDenied shows that it was authenticated."""
        return self.code(self._probe, caller=self.caller_with(session)) == "AccessDeniedException"

    def tick(self) -> None:
        self.ok(Tick(), caller=self.region_speaks)

    def clean_up(self) -> None:
        self.tick()
        for _ in range(100):
            if not needs_cleanup(self.state):
                return
            self.tick()
        pytest.fail("the cleanup doesn't finish")

    def guest(self, name: str) -> Caller:
        """A user of the other account."""
        self.ok(self.new_user(name), caller=self.other)
        self.ok(PutUserPolicy(name, "roles", MAY_TAKE_ROLES), caller=self.other)
        return self.caller_with(self.made(CreateUserAccessKey(name, self.credential("AKIA")), caller=self.other))

    @property
    def stored(self) -> int:
        return load_identity_counts(self.state, ACCOUNT).sessions
