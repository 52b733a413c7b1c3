"""The commands that rotate domain keys and CAs. An operator requests a rotation, and the leader carries it out."""

from typing import ClassVar

from keycluster.cluster.schema.command_parts import Body, Part
from keycluster.cluster.schema.rotation import SINCE
from keycluster.cluster.types import NodeId


class RotateDomainKey(Body, frozen=True, tag=180):
    since: ClassVar[int] = SINCE


class RenewAuthorities(Body, frozen=True, tag=181):
    since: ClassVar[int] = SINCE

    new_keys: bool


class ActivateDomainKey(Body, frozen=True, tag=182):
    """Internal: activates a new generation. From this entry on, all new secrets are sealed under it."""

    since: ClassVar[int] = SINCE

    generation: int
    replaces: int  # The active generation, as the proposer saw it.
    wraps: tuple[tuple[NodeId, bytes], ...]  # The new key, wrapped to each member's hybrid key, in order of node id.
    recovery_key: bytes  # The public key that `recovery_wrap` is wrapped to. Both are empty if the region has none.
    recovery_wrap: bytes

    def __repr__(self) -> str:
        return f"ActivateDomainKey({self.generation})"


class ResealSecrets(Body, frozen=True, tag=183):
    """Internal: replaces the secrets of the next few rows with copies sealed under the active generation."""

    since: ClassVar[int] = SINCE

    secrets: tuple[tuple[bytes, bytes], ...]  # Pairs of an old sealed secret's tag and its replacement.

    def __repr__(self) -> str:
        return f"ResealSecrets({len(self.secrets)} secrets)"


class RetireDomainKey(Body, frozen=True, tag=184):
    """Internal: retires the oldest generation, which nodes then erase."""

    since: ClassVar[int] = SINCE

    generation: int


class NewAuthority(Part, frozen=True):
    name: str
    replaces: bytes  # The certificate that the proposer saw.
    certificate: bytes
    private_key_sealed: bytes
    link: bytes  # See `FormerAuthority.link`. Empty if the key is unchanged.

    def __repr__(self) -> str:
        return f"NewAuthority({self.name})"


class ActivateAuthorities(Body, frozen=True, tag=185):
    """Internal: installs renewed CAs, from which nodes then get new certificates."""

    since: ClassVar[int] = SINCE

    authorities: tuple[NewAuthority, ...]


class NoteCertificates(Body, frozen=True, tag=186):
    """Internal: reports the certificates that a member now presents, and has stored in its sealed file."""

    since: ClassVar[int] = SINCE

    node: NodeId
    certificates: tuple[bytes, bytes]
