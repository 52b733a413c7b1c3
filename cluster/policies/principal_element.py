"""Parses the `Principal` and `NotPrincipal` elements.

An account's ARN stands for the account: its root, and any principal that its identity policies allow. The ARN of a
user, role or session stands for only that. A wildcard can stand for everybody, but not for part of a name.

Source: IAM User Guide, "AWS JSON policy elements: Principal", "NotPrincipal".
"""

import re
from collections.abc import Iterable, Mapping
from typing import Final

from msgspec import Struct

from keycluster.cluster.policies.principals import EVERYBODY, NamedIdentity

_ACCOUNT: Final = re.compile(r"[0-9]{12}")
_ACCOUNT_ARN: Final = re.compile(r"arn:aws[a-z-]*:iam::([0-9]{12}):root")
_IDENTITY_ARN: Final = re.compile(
    r"arn:aws[a-z-]*:iam::([0-9]{12}):(user|role)(/(?:[!-)+->@-~]{1,510}/)?)([\w+=,.@-]{1,64})", re.ASCII
)
_SESSION_ARN: Final = re.compile(
    r"arn:aws[a-z-]*:sts::([0-9]{12}):assumed-role/([\w+=,.@-]{1,64})/([\w+=,.@-]{2,64})", re.ASCII
)
_PROVIDER_ARN: Final = re.compile(r"arn:aws[a-z-]*:iam::[0-9]{12}:oidc-provider/([!-)+->@-~]{1,255})")
_SERVICE: Final = re.compile(r"[a-z0-9.-]{1,100}\.amazonaws\.com(\.cn)?")
_UNIQUE_ID_ADVICE: Final = " A stored policy shows a deleted user or role by its unique id: remove it, or give an ARN."


class InvalidPrincipal(ValueError):
    """A principal that is malformed, or that a policy of this kind can't name."""

    def __init__(self, kind: str, name: str) -> None:
        super().__init__(f'"{kind}":"{name}"')
        self.advice = _UNIQUE_ID_ADVICE if name.startswith(("AIDA", "AROA")) else ""


class NamedPrincipals(Struct, frozen=True, gc=False):
    """The principals that one element names, before they are resolved to unique ids."""

    everybody: bool = False
    accounts: frozenset[str] = frozenset()
    identities: tuple[NamedIdentity, ...] = ()
    providers: tuple[str, ...] = ()
    """ARNs of OIDC providers."""
    services: tuple[str, ...] = ()
    """Service principals, such as `objects.amazonaws.com`. AWS's own services never call a region."""


def read_named(element: str | Mapping[str, Iterable[str]], *, trust: bool) -> NamedPrincipals:
    """Parses a Principal element. `trust` is true in a trust policy, which may name OIDC providers.

    Raises InvalidPrincipal.
    """
    if isinstance(element, str):
        if element != "*":
            raise InvalidPrincipal("AWS", element)
        return NamedPrincipals(everybody=True)
    everybody, accounts, identities, providers, services = False, set(), [], [], []
    for kind, names in element.items():
        for name in names:
            if kind == "AWS" and name == "*":
                everybody = True
            elif kind == "AWS" and (account := _ACCOUNT.fullmatch(name) or _ACCOUNT_ARN.fullmatch(name)):
                accounts.add(account[account.lastindex or 0])
            elif kind == "AWS" and (identity := named_identity(name)):
                identities.append(identity)
            elif kind == "Federated" and trust and _PROVIDER_ARN.fullmatch(name):
                providers.append(name)
            elif kind == "Service" and _SERVICE.fullmatch(name):
                services.append(name)
            else:
                raise InvalidPrincipal(kind, name)
    return NamedPrincipals(everybody, frozenset(accounts), tuple(identities), tuple(providers), tuple(services))


def named_identity(arn: str) -> NamedIdentity | None:
    """Parses the ARN of a user, role or role session. Returns None for any other string."""
    if found := _IDENTITY_ARN.fullmatch(arn):
        account, kind, path, name = found.groups()
        return NamedIdentity(arn, account, is_role=kind == "role", name=name, path=path)
    if found := _SESSION_ARN.fullmatch(arn):
        account, role, session = found.groups()
        return NamedIdentity(arn, account, is_role=True, name=role, path=None, session=session)
    return None


def issuer(provider_arn: str) -> str:
    """Returns the issuer's address without `https://`, as it appears in condition keys."""
    return provider_arn.partition(":oidc-provider/")[2]


def known_as(named: NamedPrincipals, unique_ids: Mapping[str, str]) -> frozenset[str]:
    """Returns the named principals in the form of `Principal.itself` and `Principal.chain`: account, unique id or `*`.

    A user or role without a unique id has been deleted, and is left out.
    """
    if not (named.identities or named.providers or named.services or named.everybody):
        return named.accounts
    ids = {
        f"{unique_id}:{identity.session}" if identity.session else unique_id
        for identity in named.identities
        if (unique_id := unique_ids.get(identity.arn))
    }
    everybody = [EVERYBODY] if named.everybody else []
    return frozenset((*named.accounts, *ids, *named.providers, *named.services, *everybody))
