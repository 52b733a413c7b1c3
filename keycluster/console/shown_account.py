"""The name and state of the account that a page shows. base.html puts them above every page."""

from dataclasses import dataclass
from typing import Final

from keycluster.client import errors
from keycluster.console.failures import attempt
from keycluster.console.sessions import Session, own_standing

READ_S_MAX: Final = 2.0
_SUSPENDED: Final = "is suspended or closed"
"""The region denies every call of a suspended account with these words."""


@dataclass(frozen=True, slots=True)
class ShownAccount:
    id: str
    name: str = ""
    state: str = ""
    """Empty if the region didn't tell."""

    @property
    def is_stopped(self) -> bool:
        return self.state not in ("", "Active")


async def shown_account(session: Session, account: str) -> ShownAccount:
    """Asks the region for each page, because a cached state would be wrong just when it matters."""
    read = _as_operator(session, account) if session.caller.is_operator else _as_tenant(session)
    return (await attempt(read)).value or ShownAccount(account)


async def _as_operator(session: Session, account: str) -> ShownAccount | None:
    listed = await session.client.list_accounts(name=account, timeout=READ_S_MAX)
    return next((ShownAccount(account, each.name or "", each.state or "") for each in listed.accounts), None)


async def _as_tenant(session: Session) -> ShownAccount:
    account = session.caller.account
    try:
        session.account_name = (await own_standing(session.client, READ_S_MAX)).account_name or ""
    except errors.AccessDeniedException as error:
        return ShownAccount(account, session.account_name, "Suspended or closed" if _SUSPENDED in error.message else "")
    return ShownAccount(account, session.account_name, "Active")
