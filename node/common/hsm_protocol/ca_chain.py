"""An HSM cluster's CAs, from the first to the current one (docs/internals/decisions/hsm-rotation.md).

Each rotation is a record in which the retired CA signs its successor. A CA's *generation* is the number of rotations
before it.
"""

import hashlib
from collections.abc import Iterable
from dataclasses import dataclass
from functools import cached_property, lru_cache
from typing import Final

from keycluster.cluster.types import NodeId
from keycluster.cluster.wire.hsm_facts import OFFICER, Fact, FactKind
from keycluster.cluster.wire.hsm_rotation import DIGEST_BYTES, ROTATIONS_MAX, NextCa, Rotation, RotationAttempt
from keycluster.node.common.hsm_protocol.facts import RecordRefused, check_record, content_of, masking_generation
from keycluster.node.common.identity.pki import CertificateRefused, check_public_key, is_issued_by, public_key_of

VERIFIED_MAX: Final = 4_096
"""The maximum number of cached signature checks. A client's certificate is checked for each request."""

_is_issued_by: Final = lru_cache(VERIFIED_MAX)(is_issued_by)


@dataclass(frozen=True)
class CaChain:
    """The verified history of an HSM cluster's CAs, each signed by its predecessor. Instances are immutable."""

    first: bytes
    records: tuple[Fact, ...] = ()

    @classmethod
    def ending_in(cls, ca: bytes, records: Iterable[Fact], *, cluster_id: str) -> CaChain:
        """Builds the history of the HSM cluster's CAs from the records of CA rotations among `records`.

        Raises `RecordRefused` unless the last CA in that history is `ca`.
        """
        rotations = [record for record in records if record.kind is FactKind.ROTATION]
        first = min(rotations, key=lambda record: record.version, default=None)
        chain = cls(ca if first is None else content_of(first, Rotation).retired_ca)
        chain = chain.extended(rotations, cluster_id=cluster_id)
        if chain.ca != ca:
            raise RecordRefused("the rotations don't lead to the tenant's CA")
        return chain

    @cached_property
    def rotations(self) -> tuple[Rotation, ...]:
        return tuple(content_of(record, Rotation) for record in self.records)

    @cached_property
    def cas(self) -> tuple[bytes, ...]:
        """The certificates of all the HSM cluster's CAs, oldest first."""
        return self.first, *(rotation.ca for rotation in self.rotations)

    @property
    def ca(self) -> bytes:
        return self.cas[-1]

    @property
    def generation(self) -> int:
        return len(self.records)

    @cached_property
    def officer_key(self) -> bytes:
        return public_key_of(self.ca)

    @cached_property
    def ids(self) -> tuple[bytes, ...]:
        """The ids of all CAs that the HSM cluster has had, oldest first.

        An HSM node sends one of these ids to tell its peers which CA it uses. The first CA's id is b"".
        """
        return b"", *map(ca_id, self.cas[1:])

    @property
    def id(self) -> bytes:
        return self.ids[-1]

    def extended(self, records: Iterable[Fact], *, cluster_id: str) -> CaChain:
        """Returns this sequence of CAs, extended by the CA rotations in `records` that continue from its newest CA.

        Other records are ignored. Raises `RecordRefused` if such a rotation is invalid.
        """
        chain = self
        for record in sorted((each for each in records if each.kind is FactKind.ROTATION), key=lambda r: r.version):
            rotation = content_of(record, Rotation)
            if rotation.retired_ca != chain.ca:
                continue
            try:
                keys = {OFFICER: chain.officer_key}
            except CertificateRefused as error:
                raise RecordRefused(str(error)) from None
            check_record(record, cluster_id=cluster_id, key_of=keys.get)
            if (record.name, record.version) != (rotation_name(chain.generation + 1), chain.generation + 1):
                raise RecordRefused("the rotation has the wrong number")
            if rotation.ca in chain.cas or not succeeds(NextCa(rotation.ca, rotation.link), chain.ca):
                raise RecordRefused("the rotation's new CA isn't certified by the retired one")
            if chain.generation == ROTATIONS_MAX:
                raise RecordRefused(f"a cluster can be rotated at most {ROTATIONS_MAX} times")
            chain = CaChain(chain.first, (*chain.records, record))
        return chain

    def check_generation(self, record: Fact) -> None:
        """Raises `RecordRefused` if a replicated record claims to follow a CA rotation that hasn't happened yet.

        Key material is tagged with the number of rotations that preceded its creation. Without this check, an attacker
        with the cluster's keys could plant material with a higher number. The cluster would then trust that material as
        new after the very rotation that was meant to lock the attacker out.
        """
        claimed = {FactKind.KEY: masking_generation(record), FactKind.MASKING_GENERATION: record.version}
        if record.kind is FactKind.ROTATION_ATTEMPT:
            claimed[record.kind] = content_of(record, RotationAttempt).generation - 1
        if claimed.get(record.kind, 0) > self.generation:
            raise RecordRefused("the record is for a rotation that hasn't happened")

    def issuer_of(self, certificate: bytes) -> int | None:
        """Returns the position of the certificate's issuer among the HSM cluster's CAs (0 is the oldest), or None."""
        return next((n for n in reversed(range(len(self.cas))) if _is_issued_by(certificate, self.cas[n])), None)

    def links(self, generation: int) -> tuple[bytes, ...]:
        """Returns the cross-certificates that chain CA number `generation` back to the cluster's first CA, number 0.

        The newest comes first, as in a TLS certificate chain.
        """
        return tuple(rotation.link for rotation in reversed(self.rotations[:generation]))

    def renew_by_s(self, generation: int) -> int:
        """Returns the deadline for replacing client certificates from retired CA number `generation`, in Unix seconds.

        Every CA rotation sets a deadline for the certificates of earlier CAs. If several rotations have followed this
        CA, the earliest of their deadlines applies.
        """
        return min(rotation.renew_by_s for rotation in self.rotations[generation:])

    def has_confirmed(self, certificate: bytes) -> bool:
        """Whether the officer listed this client certificate as still trusted during the latest CA rotation."""
        return certificate_digest(certificate) in self._confirmed

    @cached_property
    def _confirmed(self) -> frozenset[bytes]:
        digests = self.rotations[-1].certificates if self.records else b""
        return frozenset(digests[start : start + DIGEST_BYTES] for start in range(0, len(digests), DIGEST_BYTES))

    def has_taken_part(self, node: NodeId, *, since: int) -> bool:
        return all(node in rotation.present for rotation in self.rotations[since:])

    def after(self, known_id: bytes) -> tuple[Fact, ...]:
        """Returns the records of the CA rotations that followed the CA with this id, or none if the id is unknown."""
        return self.records[self.ids.index(known_id) :] if known_id in self.ids else ()

    def successor(self, anchor_id: bytes) -> NextCa | None:
        """Returns the CA that replaced the CA with the id `anchor_id`, or None if no rotation has replaced it.

        A KMS region uses the result to update its trust anchor. Ids are computed by `ca_id`.
        """
        retiring = (rotation for rotation in self.rotations if ca_id(rotation.retired_ca) == anchor_id)
        return next((NextCa(rotation.ca, rotation.link) for rotation in retiring), None)


def ca_id(ca: bytes) -> bytes:
    return hashlib.sha256(ca).digest()


def certificate_digest(certificate: bytes) -> bytes:
    return hashlib.sha256(certificate).digest()[:DIGEST_BYTES]


def rotation_name(generation: int) -> bytes:
    return b"%d" % generation


def succeeds(next_ca: NextCa, ca: bytes) -> bool:
    """Whether `next_ca` is a valid successor of `ca`: self-signed, with a public key that `ca` has certified."""
    try:
        check_public_key(public_key_of(next_ca.ca))
        has_same_key = public_key_of(next_ca.link) == public_key_of(next_ca.ca)
        return has_same_key and is_issued_by(next_ca.link, ca) and is_issued_by(next_ca.ca, next_ca.ca)
    except CertificateRefused:
        return False
