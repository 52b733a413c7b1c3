"""Restrictions that no concurrent update can undo (design.md, rule H1).

Of two versions of a record only one survives. If a restriction were only a field of that record:
  1. A makes a key unextractable, or revokes its share, and B acknowledges that.
  2. C, which is cut off, writes a higher version, because it takes a larger step or its clock is fast.
  3. The partition ends, and C's version replaces the restriction at all members.
So the restriction also gets a record of its own, which overrides the field.

Each member numbers its restrictions of one permission 1, 3, 5 and so on, as the versions of one record. A grant lifts
number n by writing version n + 1, so it can't lift a restriction that it hasn't seen.
"""

import hashlib
from collections.abc import Callable
from typing import NamedTuple

from keycluster.cluster.types import NodeId
from keycluster.cluster.wire.hsm_facts import Fact, FactKind
from keycluster.node.hsm.facts import RESTRICTION, is_restriction
from keycluster.node.hsm.state.record_store import RecordStore


class Permission(NamedTuple):
    """Something that a record allows, and that a restriction can take away."""

    kind: FactKind
    name: bytes
    detail: str | int = ""
    """A KMIP object's attribute, or the generation of the crypto user that has the share or option."""

    def records(self, store: RecordStore) -> list[Fact]:
        """Returns each member's last restriction, or the record that has lifted it."""
        names = sorted(store.restrictions.get(self._prefix(), ())) if store.restrictions else ()
        return [record for name in names if (record := store.get(FactKind.OBJECT, name)) is not None]

    def is_restricted(self, store: RecordStore) -> bool:
        return any(map(_is_in_force, self.records(store)))

    def restriction(self, store: RecordStore, me: NodeId, sign: Callable[..., Fact]) -> Fact:
        """Signs this member's next restriction, without storing it."""
        name = self._prefix() + b"/" + me.encode()
        known = store.get(FactKind.OBJECT, name)
        version = 1 if known is None else known.version + (2 if _is_in_force(known) else 1)
        return sign(FactKind.OBJECT, name, bytes([self.kind]) + self.name, version=version)

    def lifts(self, store: RecordStore, sign: Callable[..., Fact]) -> list[Fact]:
        """Signs the records that lift the restrictions which this member knows, without storing them."""
        in_force = filter(_is_in_force, self.records(store))
        return [sign(each.kind, each.name, each.content, version=each.version + 1) for each in in_force]

    def _prefix(self) -> bytes:
        digest = hashlib.sha256(bytes([self.kind]) + self.name).hexdigest()[:32]  # The name alone may fill a record's.
        return RESTRICTION + f"{digest}/{self.detail}".encode()


def restricted_name(record: Fact, kind: FactKind) -> bytes:
    """If `record` restricts a record of this kind, or lifts that, returns that record's name. Otherwise returns b""."""
    return record.content[1:] if is_restriction(record) and record.content[:1] == bytes([kind]) else b""


def _is_in_force(record: Fact) -> bool:
    return record.version % 2 == 1
