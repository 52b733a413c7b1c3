"""The messages in which linked regions replicate multi-Region keys.

The functions here build messages from stored keys, and convert received messages to Raft commands. They are all
synchronous, and send nothing themselves.
"""

from collections.abc import Callable, Iterable
from typing import Annotated, Final

import msgspec
from msgspec import Meta
from msgspec.structs import replace

from keycluster.cluster import versions
from keycluster.cluster.schema.command_parts import Part
from keycluster.cluster.schema.keys.records import BackingKey, KeyRecord, Refusal, load_key
from keycluster.cluster.schema.multi_region.links import LinkPeer, LinkRecord
from keycluster.cluster.schema.multi_region.records import bound_ids, is_restoring, material_ids, related_keys
from keycluster.cluster.schema.multi_region.reports import KeyReport, ReceiveKeyReport, SharedMaterial
from keycluster.cluster.schema.records import StateReader
from keycluster.cluster.schema.region.records import load_region, region_version
from keycluster.cluster.state_machine.multi_region.membership import may_supply
from keycluster.cluster.state_machine.multi_region.reports import is_related, report_of
from keycluster.cluster.state_machine.multi_region.settle import shared_of, upgraded
from keycluster.cluster.types import AccountId, KeyId, LogIndex
from keycluster.cluster.wire.errors import ValidationException

KEYS_MAX: Final = 32
"""The most keys in one exchange. Each becomes a command on both sides."""
BATCH_BYTES: Final = 400_000
"""The size at which a batch of keys is closed, after the key that exceeds it.

One key takes at most 450 kB, and a payload may have 1,000 kB.
"""
MATERIALS_PER_KEY: Final = 64
"""The most materials of one key in a response, and so in a command."""
MATERIALS_PER_RESPONSE: Final = 64
"""The number of materials in a response after which each further key gets only one.

This bounds the time that wrapping takes from the event loop.
"""
LISTED_MAX: Final = 256
COMPARED_MAX: Final = 64


class KeyMessage(Part, frozen=True):
    """The part of a request or response between regions that concerns one multi-Region key."""

    account: AccountId
    key_id: KeyId
    report: KeyReport | None = None  # None if the sender has no related key.
    material_ids: tuple[bytes, ...] = ()  # Empty unless the sender's configuration lists the receiver.
    materials: tuple[SharedMaterial, ...] = ()  # Only in a response: some of those that the request didn't list.
    refusal: Refusal | None = None  # Only in a response: the error with which the request was rejected.


class Exchange(Part, frozen=True, tag=1):
    """A request or response in which one region describes its copies of several multi-Region keys to another region.

    A response may cover only the first few of the requested keys, but always covers at least one.
    """

    keys: tuple[KeyMessage, ...]


class ListKeys(Part, frozen=True, tag=2):
    """Asks a linked region for a page of the multi-Region keys that it shares with the requesting region."""

    after: str


class KeyList(Part, frozen=True, tag=3):
    keys: tuple[tuple[KeyId, bytes], ...]  # Each key's id and lineage.
    next: str  # The next request's `after`. Empty on the last page.


class Compare(Part, frozen=True, tag=4):
    """An anti-entropy request: asks another region which of its multi-Region keys don't have the expected state.

    Each key's expected state is sent as a hash. The other region rejects the request if its region version is below 4.
    """

    keys: Annotated[tuple[tuple[KeyId, bytes], ...], Meta(max_length=COMPARED_MAX)]  # Each key's id and digest.


class Differences(Part, frozen=True, tag=5):
    keys: Annotated[tuple[KeyId, ...], Meta(max_length=COMPARED_MAX)]


Message = Exchange | ListKeys | KeyList | Compare | Differences
_DECODER: Final = msgspec.msgpack.Decoder(Message)

encode: Final = versions.encode


def decode(payload: bytes) -> Message:
    """Decodes a linked region's payload. Raises ValidationException if it is malformed or too large."""
    try:
        message: Message = _DECODER.decode(payload)
    except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
        raise ValidationException("The message about multi-Region keys is malformed") from None
    if isinstance(message, Exchange) and (
        len(message.keys) > KEYS_MAX or any(len(one.materials) > MATERIALS_PER_KEY for one in message.keys)
    ):
        raise ValidationException("The message about multi-Region keys is too large")
    if isinstance(message, KeyList) and len(message.keys) > LISTED_MAX:
        raise ValidationException("The list of multi-Region keys is too long")
    return message


def batch(messages: Iterable[KeyMessage]) -> Exchange:
    """Packs messages into one request or response for a linked region, stopping at a limit on size or count."""
    taken, size = [], 0
    for message in messages:
        taken.append(message)
        size += len(encode(message))
        if size > BATCH_BYTES or len(taken) == KEYS_MAX:
            break
    return Exchange(tuple(taken))


def request_for(
    state: StateReader, region: str, peer: LinkPeer, account: AccountId, key_id: KeyId, *, knows_lineage: bool = False
) -> KeyMessage:
    """Builds the message that sends a multi-Region key's state to `region`.

    The state is left out if the key doesn't exist here, or if `region` isn't known to have a copy of the key. The
    message then has only the account and the key id.

    `knows_lineage` skips the check of `region`. Set it if `region` has proved that it has a copy, by presenting the
    key's *lineage*: a random id that only the key's regions know.
    """
    key = load_key(state, key_id)
    if key is None or not is_related(key, account, None):
        return KeyMessage(account, key_id)
    if not knows_lineage and not shared_of(key).reports_to(region, peer.region_id):
        return KeyMessage(account, key_id)
    return _describe(state, key, region, peer, bound_ids(key))


def response_to(
    state: StateReader,
    region: str,
    peer: LinkPeer,
    request: KeyMessage,
    *,
    wrap: Callable[[KeyRecord, BackingKey], bytes],
    limit: int,
) -> KeyMessage:
    """Builds the response to another region's message about a key, after that message has been merged here.

    The response has this region's state of the key. If the requester is entitled to the key's material, the response
    also has up to `limit` versions that the requester lacks, encrypted by `wrap`.
    """
    key = load_key(state, request.key_id)
    if key is None or request.report is None or not is_related(key, request.account, request.report):
        return KeyMessage(request.account, request.key_id)
    response = _describe(state, key, region, peer, material_ids(key))
    if response.report is not None and response.report.roster is not None and is_restoring(state, key.account):
        # If the region refused an offer here, it would repeat its request until this one has caught up and asks itself.
        response = replace(response, report=replace(response.report, offer=None))
    if shared_of(key).roster is not None and not may_supply(
        key, request.report, region=region, region_id=peer.region_id
    ):
        return response
    wanted = set(response.material_ids) - set(request.material_ids)
    materials = tuple(
        SharedMaterial(one.id, wrap(key, one) if key.imported is None else b"", one.created, one.rotation)
        for one in [one for one in key.backing_keys if one.id in wanted][:limit]
    )
    return replace(response, materials=materials)


def _describe(state: StateReader, key: KeyRecord, region: str, peer: LinkPeer, ids: tuple[bytes, ...]) -> KeyMessage:
    own = load_region(state)
    key = key if own is None else upgraded(key, own)
    is_member = shared_of(key).shares_with(region, peer.region_id)
    report = report_of(key, region, version=region_version(state))
    return KeyMessage(key.account, key.key_id, report, ids if is_member else ())


def key_list(state: StateReader, link: LinkRecord, peer: LinkPeer, after: str) -> KeyList:
    """Returns a page of the multi-Region keys that are shared with the linked region, in response to `ListKeys`."""
    page = related_keys(state, link.region, after=after, limit=LISTED_MAX)
    keys = (key for key_id in page if (key := load_key(state, key_id)) and link.allows(key.account))
    shown = (key for key in keys if shared_of(key).reports_to(link.region, peer.region_id))
    return KeyList(
        tuple((key.key_id, shared_of(key).lineage) for key in shown), page[-1] if len(page) == LISTED_MAX else ""
    )


def command_for(
    state: StateReader,
    region: str,
    peer: LinkPeer,
    message: KeyMessage,
    *,
    seal: Callable[[KeyRecord, SharedMaterial], bytes],
    acknowledges: LogIndex,
) -> ReceiveKeyReport:
    """Converts another region's message about a key to the Raft command that merges it into this region's state.

    `seal` re-encrypts each received key material for storage in this region.
    """
    key = load_key(state, message.key_id)
    materials: tuple[SharedMaterial, ...] = ()
    known: set[bytes] = set()
    if key is not None and message.report is not None and is_related(key, message.account, message.report):
        materials = tuple(
            replace(one, secret=seal(key, one) if key.imported is None else b"") for one in message.materials
        )
        known = {*bound_ids(key), *(one.id for one in materials)}
    lacks_more = not known.issuperset(message.material_ids)
    body = ReceiveKeyReport(
        region, message.account, message.key_id, message.report, materials, lacks_more, message.refusal, acknowledges
    )
    return replace(body, region_id=peer.region_id, incarnation=peer.incarnation)
