"""Checks with SimulateAccess that a new policy or grant gives the access that it was meant to give."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

from keycluster.cluster.wire.access import SimulateAccessResponse
from keycluster.console.drafts import Done
from keycluster.console.failures import Outcome, attempt
from keycluster.console.formatting import resource
from keycluster.console.page import Page


@dataclass(frozen=True, slots=True)
class GivenAccess:
    page: Page
    principal: str
    actions: Sequence[str]
    key: str
    context: Mapping[str, str] | None = None

    async def obstacles(self, *, is_grant: bool) -> tuple[str, ...]:
        """Returns the reasons why access won't result, as far as they are visible before the change."""
        provided = ("identity policy", "key policy") if is_grant else ("identity policy",)
        denials = {
            action: outcome.value
            for action, outcome in (await self._simulate()).items()
            if outcome.value and not outcome.value.allowed and outcome.value.missing not in provided
        }
        return *self._explained(denials, "will still be denied"), *await self._key_state()

    async def checked(self, done: Done) -> Done:
        """Adds to the result of the change whether the principal now has the access."""
        outcomes = await self._simulate()
        denials = {action: each.value for action, each in outcomes.items() if each.value and not each.value.allowed}
        problems = [*self._explained(denials, "is still denied"), *await self._key_state()]
        if failure := next((each.failure for each in outcomes.values() if each.failure), None):
            problems.append(f"The access couldn't be checked: {failure.message}")
        if problems:
            return replace(done, warning=" ".join(problems))
        return replace(done, text=f"{done.text} Checked: {resource(self.principal)} has this access.")

    async def _simulate(self) -> dict[str, Outcome[SimulateAccessResponse]]:
        """Makes one call at a time, because a node's queue for analyses is short."""
        outcomes: dict[str, Outcome[SimulateAccessResponse]] = {}
        for action in self.actions:
            takes_context = action.startswith(("kms:Encrypt", "kms:Decrypt", "kms:GenerateDataKey"))
            outcomes[action] = await attempt(
                self.page.client.simulate_access(
                    principal=self.principal,
                    action_name=action,
                    resource=self.key,
                    encryption_context=dict(self.context) if self.context and takes_context else None,
                )
            )
            if outcomes[action].failure is not None:
                break
        return outcomes

    def _explained(self, denials: Mapping[str, SimulateAccessResponse], verb: str) -> list[str]:
        by_reason: dict[str, list[str]] = {}
        for action, denial in denials.items():
            at = denial.statement
            place = f" (statement {at.number} of {at.policy_type} {at.policy_name}".rstrip() + ")" if at else ""
            by_reason.setdefault(denial.reason + place, []).append(action)
        name = resource(self.principal)
        return [f"{name} {verb} {', '.join(actions)}: {reason}." for reason, actions in by_reason.items()]

    async def _key_state(self) -> list[str]:
        found = (await attempt(self.page.client.describe_key(key_id=self.key))).value
        if found is None or found.key_metadata.enabled:
            return []
        return [f"Nobody can use the key while it is in the state {found.key_metadata.key_state}."]
