"""Stores revocations so that no concurrent update at another HSM node can undo them (design.md, rule H1).

If two HSM nodes update the same replicated record, the higher version number wins. So a restriction, such as making a
key unextractable or unsharing it, could be lost if it were only a field of that record:
  1. Node A makes a key unextractable, and node B acknowledges that.
  2. Node C, which is cut off, updates the same record with a higher version, for example because its clock is fast.
  3. The partition ends, and C's version, without the restriction, wins at all nodes.
So the restriction also gets a record of its own, which overrides the field.

A restriction record's version number shows its state: odd means in force, and even means lifted. Each node
writes its restrictions to its own record, but any node can lift one by adding 1 to the version. A node can lift only
restrictions that it has seen: if B lifts A's version 1 by writing 2, while A restricts again by writing 3, then 3 wins.
"""

import hashlib
from collections.abc import Callable
from functools import lru_cache
from typing import Final, NamedTuple

from keycluster.cluster.types import NodeId
from keycluster.cluster.wire.hsm_facts import Fact, FactKind, RestrictionFact
from keycluster.node.common.hsm_protocol.facts import RESTRICTION, content_of, is_restriction
from keycluster.node.hsm.state.record_store import RecordStore

PREFIXES_CACHED: Final = 4_096
"""The number of permissions whose record name prefixes are cached, because each request looks up its user's."""


class Permission(NamedTuple):
    """Identifies a permission that can be revoked, such as a user's access to a shared key.

    One replicated record grants the permission. A revocation is stored as a separate record, which overrides the grant.
    """

    kind: FactKind
    name: bytes
    detail: str | int = ""
    """Tells one record's permissions apart: a KMIP attribute's name, or a crypto user's generation, for example."""

    def records(self, store: RecordStore) -> list[Fact]:
        """Returns all revocations, even cancelled ones, of a permission such as a user's access to a shared key.

        There is at most one record from each HSM node.
        """
        names = sorted(store.restrictions.get(_prefix(self), ())) if store.restrictions else ()
        return [record for name in names if (record := store.get(FactKind.OBJECT, name)) is not None]

    def in_force(self, store: RecordStore) -> list[Fact]:
        """Returns the records that currently revoke a permission, such as a user's access to a shared key.

        Revocations that were later cancelled are left out. There is at most one record from each HSM node.
        """
        return list(filter(_is_in_force, self.records(store)))

    def is_restricted(self, store: RecordStore) -> bool:
        return bool(self.in_force(store))

    def until_s(self, store: RecordStore) -> int | None:
        """Returns the time at which a revoked permission, such as a user's access to a shared key, stops working.

        Returns None if the permission isn't revoked. Of several revocations, the one with the earliest time applies.
        """
        return min((content_of(record, RestrictionFact).until_s for record in self.in_force(store)), default=None)

    def restriction(self, store: RecordStore, me: NodeId, sign: Callable[..., Fact], until_s: int = 0) -> Fact:
        """Returns a signed record that revokes a permission, such as a user's access to a shared key.

        `me` is the HSM node that writes the revocation. The caller must store the record.
        """
        name = _prefix(self) + b"/" + me.encode()
        known = store.get(FactKind.OBJECT, name)
        version = 1 if known is None else known.version + (2 if _is_in_force(known) else 1)
        return sign(FactKind.OBJECT, name, RestrictionFact(self.kind, self.name, until_s), version=version)

    def lifts(self, store: RecordStore, sign: Callable[..., Fact]) -> list[Fact]:
        """Returns signed records that give a revoked permission back, such as a user's access to a shared key.

        Several HSM nodes may each have revoked the permission. The result has one cancellation for each of those
        revocations that is still in force in `store`, the local database. The caller must store the result.
        """
        return [sign(each.kind, each.name, each.content, version=each.version + 1) for each in self.in_force(store)]


def restricted_name(record: Fact, kind: FactKind) -> bytes:
    """If `record` is a revocation or cancels one, returns the name of its target, such as a user or a KMIP object.

    Returns b"" for any other record, and if the target isn't a record of this `kind`.
    """
    restriction = content_of(record, RestrictionFact) if is_restriction(record) else None
    return restriction.name if restriction is not None and restriction.kind is kind else b""


@lru_cache(PREFIXES_CACHED)
def _prefix(permission: Permission) -> bytes:
    """Returns the name prefix of all replicated records that revoke this permission or cancel its revocation."""
    # A digest, because the restricted record's name may have the maximum length already.
    digest = hashlib.sha256(bytes([permission.kind]) + permission.name).hexdigest()[:32]
    return RESTRICTION + f"{digest}/{permission.detail}".encode()


def _is_in_force(record: Fact) -> bool:
    return record.version % 2 == 1
