"""Checks with SimulateAccess that a new policy or grant gives the access that it was meant to give."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import product
from typing import Final

from keycluster.client.dry_run import CURRENT as CURRENT_DRY_RUN
from keycluster.cluster.key_specs import SYMMETRIC_DEFAULT
from keycluster.cluster.wire.access import SimulateAccessResponse
from keycluster.cluster.wire.arn import resource_of
from keycluster.cluster.wire.operations import KeyMetadata
from keycluster.console.drafts import Done
from keycluster.console.failures import Failure, attempt
from keycluster.console.page import Page

_SYMMETRIC: Final = ("Encrypt", "Decrypt", "GenerateDataKey", "GenerateDataKeyWithoutPlaintext")
_OF_USAGE: Final = {
    "ENCRYPT_DECRYPT": ("Encrypt", "Decrypt", "GetPublicKey"),
    "SIGN_VERIFY": ("Sign", "Verify", "GetPublicKey"),
    "GENERATE_VERIFY_MAC": ("GenerateMac", "VerifyMac"),
    "KEY_AGREEMENT": ("DeriveSharedSecret", "GetPublicKey"),
    "ENCAPSULATE_DECAPSULATE": ("Encapsulate", "Decapsulate", "GetPublicKey"),
}
_CRYPTOGRAPHIC: Final = frozenset(_SYMMETRIC).union(*_OF_USAGE.values())


def usual_operations(key: KeyMetadata | None) -> tuple[str, ...]:
    """Returns the operations that an application usually needs on this type of key."""
    if key is None or key.key_spec == SYMMETRIC_DEFAULT:
        return (*_SYMMETRIC, "DescribeKey")
    return (*_OF_USAGE[key.key_usage or ""], "DescribeKey")


@dataclass(frozen=True, slots=True)
class GivenAccess:
    page: Page
    principals: Sequence[str]
    actions: Sequence[str]
    key: str
    context: Mapping[str, str] | None = None

    async def obstacles(self, *, is_grant: bool) -> tuple[str, ...]:
        """Returns the reasons why access won't result, as far as they are visible before the change."""
        provided = ("identity policy", "key policy") if is_grant else ("identity policy",)
        denials, _ = await self._denials()
        remaining = {asked: denial for asked, denial in denials.items() if denial.missing not in provided}
        problems, _ = await self._key_problems()
        return *_explained(remaining, "will still be denied"), *problems

    async def checked(self, done: Done) -> Done:
        """Adds to the result of the change whether the principals now have the access."""
        if CURRENT_DRY_RUN.get() is not None:  # The review has `obstacles`, and doesn't show this.
            return done
        denials, failure = await self._denials()
        of_key, key_failure = await self._key_problems()
        problems = [*_explained(denials, "is still denied"), *of_key]
        if failure is not None:
            problems.append(f"The access couldn't be checked: {failure.message}")
        elif key_failure is not None:
            problems.append(f"The key's state and usage couldn't be checked: {key_failure.message}")
        if problems:
            return replace(done, warning=" ".join([*problems, done.warning]).strip())
        names, verb = ", ".join(map(resource_of, self.principals)), "has" if len(self.principals) == 1 else "have"
        return replace(done, text=f"{done.text} Checked: {names} {verb} this access.")

    async def _denials(self) -> tuple[dict[tuple[str, str], SimulateAccessResponse], Failure | None]:
        """Returns the denials by principal and action, and the failure that has ended the check, if any.

        It makes one call at a time, because a node's queue for analyses is short.
        """
        denials: dict[tuple[str, str], SimulateAccessResponse] = {}
        for principal, action in product(self.principals, self.actions):
            takes_context = action.startswith(("kms:Encrypt", "kms:Decrypt", "kms:GenerateDataKey"))
            outcome = await attempt(
                self.page.client.simulate_access(
                    principal=principal,
                    action_name=action,
                    resource=self.key,
                    encryption_context=dict(self.context) if self.context and takes_context else None,
                )
            )
            if outcome.value is None:
                return denials, outcome.failure
            if not outcome.value.allowed:
                denials[principal, action] = outcome.value
        return denials, None

    async def _key_problems(self) -> tuple[list[str], Failure | None]:
        """Returns the reasons why the key would reject a call that policies allow."""
        found = await attempt(self.page.client.describe_key(key_id=self.key))
        if found.value is None:
            return [], found.failure
        key, problems = found.value.key_metadata, []
        impossible = _CRYPTOGRAPHIC.difference(usual_operations(key))
        if unsupported := [action for action in self.actions if action.removeprefix("kms:") in impossible]:
            problems.append(f"This {key.key_spec} key for {key.key_usage} doesn't support {', '.join(unsupported)}.")
        if not key.enabled:
            problems.append(f"Nobody can use the key while it is in the state {key.key_state}.")
        return problems, None


def _explained(denials: Mapping[tuple[str, str], SimulateAccessResponse], verb: str) -> list[str]:
    by_reason: dict[tuple[str, str], list[str]] = {}
    for (principal, action), denial in denials.items():
        at = denial.statement
        place = f" (statement {at.number} of {at.policy_type} {at.policy_name}".rstrip() + ")" if at else ""
        by_reason.setdefault((resource_of(principal), denial.reason + place), []).append(action)
    return [f"{name} {verb} {', '.join(actions)}: {reason}." for (name, reason), actions in by_reason.items()]
