"""Finds the actions that a page should hide, because the user would be denied them."""

from dataclasses import dataclass, field
from typing import Final

from keycluster.console.failures import attempt
from keycluster.console.page import Page

CHECK_S_MAX: Final = 3.0


@dataclass(frozen=True, slots=True)
class Permissions:
    """Only a convenience: the region decides each request, and an action is offered unless its denial is certain."""

    denied: frozenset[str] = field(default_factory=frozenset)

    def __call__(self, *actions: str) -> bool:
        """Whether the user may have all of these permissions."""
        return self.denied.isdisjoint(actions)


async def permissions(page: Page, *actions: str, on: str | None = None) -> Permissions:
    """Checks actions on a key, or on an identity such as `user/alice`. Without `on`, any resource will do."""
    found = await attempt(page.client.get_caller_permissions(action_names=actions, resource=on, timeout=CHECK_S_MAX))
    return Permissions(frozenset(found.value.denied_actions if found.value else ()))
