"""The context that is passed to the handler of each KMIP operation."""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Final

from keycluster.cluster.types import SECOND, WallTime
from keycluster.node.hsm.kmip.clients import KmipClient
from keycluster.node.hsm.kmip.fields import Fields, KmipRefusal
from keycluster.node.hsm.kmip.messages import Version
from keycluster.node.hsm.kmip.object_store import ManagedObjectStore
from keycluster.node.hsm.kmip.objects import ManagedObject
from keycluster.node.hsm.kmip.spec import ResultReason, Tag
from keycluster.node.hsm.kmip.ttlv import Item, text

UID_CHARS_MAX: Final = 64

Payload = tuple[Item, ...]


@dataclass(slots=True)
class Call:
    """The state of one request, shared by the operations of its batch, which run in sequence."""

    keeper: ManagedObjectStore
    client: KmipClient
    version: Version
    now: WallTime
    placeholder: str = ""
    """The ID Placeholder (KMIP 1.4, 4): the previous operation's object, used by operations that name none."""
    uid: str = ""
    """Identifier of the current operation's object, for the log."""
    detail: str = ""
    """The mechanism, or a second object's identifier, for the log."""

    @property
    def now_s(self) -> int:
        return self.now // SECOND

    def about(self, fields: Fields) -> str:
        """Returns the object identifier in the request, or the ID Placeholder if the request has none."""
        uid = fields.text(Tag.UNIQUE_IDENTIFIER)
        if uid is None and not self.placeholder:
            raise KmipRefusal(ResultReason.ITEM_NOT_FOUND, "no Unique Identifier, and the ID Placeholder is empty")
        if uid is not None and not (uid.isprintable() and 0 < len(uid) <= UID_CHARS_MAX):  # It will be logged.
            raise KmipRefusal(ResultReason.ITEM_NOT_FOUND, "no object has this identifier")
        self.uid = uid or self.placeholder
        return self.uid

    def load(self, fields: Fields) -> ManagedObject:
        """Returns the object that the request names, for reading or a cryptographic operation.

        It is either one of the client's own objects, or a key that an HSM crypto user has allowed the client to use.
        """
        owner, uid = self.client.owner, self.about(fields)
        return self.keeper.token_keys.find_shared(owner, uid) or self.keeper.load(owner, uid)

    def identifier(self, uid: str = "") -> Item:
        return text(Tag.UNIQUE_IDENTIFIER, uid or self.uid)


Handler = Callable[[Call, Fields], Awaitable[Payload]]
