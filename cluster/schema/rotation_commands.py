"""The commands that rotate domain keys and authorities. Operators say what is due, and the region does it."""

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
    """The region's own: from this entry on, everything is sealed under the new generation."""

    since: ClassVar[int] = SINCE

    generation: int
    replaces: int  # The active one, as the proposer saw it.
    wraps: tuple[tuple[NodeId, bytes], ...]  # To each member's hybrid key, in the order of node ids.
    recovery_key: bytes  # The public key that the next is wrapped to. Both are empty in a region without one.
    recovery_wrap: bytes

    def __repr__(self) -> str:
        return f"ActivateDomainKey({self.generation})"


class ResealSecrets(Body, frozen=True, tag=183):
    """The region's own: the secrets of the next few rows, under the active generation."""

    since: ClassVar[int] = SINCE

    secrets: tuple[tuple[bytes, bytes], ...]  # The tag of the sealed secret in a row, and what takes its place.

    def __repr__(self) -> str:
        return f"ResealSecrets({len(self.secrets)} secrets)"


class RetireDomainKey(Body, frozen=True, tag=184):
    """The region's own: nodes shall erase the oldest generation."""

    since: ClassVar[int] = SINCE

    generation: int


class NewAuthority(Part, frozen=True):
    name: str
    replaces: bytes  # The certificate that the proposer saw.
    certificate: bytes
    private_key_sealed: bytes
    link: bytes  # As in `FormerAuthority`. Empty if the key stays.

    def __repr__(self) -> str:
        return f"NewAuthority({self.name})"


class ActivateAuthorities(Body, frozen=True, tag=185):
    """The region's own: nodes shall have their certificates from these."""

    since: ClassVar[int] = SINCE

    authorities: tuple[NewAuthority, ...]


class NoteCertificates(Body, frozen=True, tag=186):
    """The region's own: a member shows these certificates now, and has them in its sealed file."""

    since: ClassVar[int] = SINCE

    node: NodeId
    certificates: tuple[bytes, bytes]
