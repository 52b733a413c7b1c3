"""The outsiders whose access is intended, such as a platform's own role. A review reports no finding for them."""

from collections.abc import Iterable

from keycluster.cluster.wire.arn import Arn


class Trusted:
    """Access for `*` is never trusted, and neither is an open trust policy."""

    def __init__(self, names: Iterable[str] = ()) -> None:
        """A name is an account's id, the ARN of a root, user, role or trust anchor, an issuer's URL, or a service."""
        self._names = {_identity(name) for name in names} - {"*"}
        self.hidden = 0
        """The number of findings that `hides` has left out."""

    def hides(self, principal: str) -> bool:
        """Whether the principal, or its account, is trusted. A trusted role doesn't make its whole account trusted."""
        arn = Arn.parse(principal)
        account = arn.account if arn is not None and arn.kind not in ("oidc-provider", "trust-anchor") else ""
        is_trusted = _identity(principal) in self._names or (bool(account) and account in self._names)
        self.hidden += is_trusted
        return is_trusted


def _identity(name: str) -> str:
    """Reduces the spellings of one principal to one. A session counts as its role, and an ARN's path is optional."""
    if (arn := Arn.parse(name)) is None:
        return name.removeprefix("https://")
    kind, _, path = arn.resource.partition("/")
    if kind == "oidc-provider":
        return path
    if kind == "assumed-role":
        kind, path = "role", path.partition("/")[0]
    return arn.account if kind == "root" else f"{arn.account}:{kind}/{path.rpartition('/')[2].lower()}"
