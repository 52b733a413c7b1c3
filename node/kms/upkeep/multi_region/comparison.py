"""Anti-entropy: finds the multi-Region keys on which two linked regions disagree, without any Raft write.

For each key, region A sends region B a hash of the state that A expects B's copy to have. If B's actual state has a
different hash, the two regions exchange the key's full state.
"""

from hashlib import sha256
from hmac import compare_digest
from typing import Final, NamedTuple

import msgspec

from keycluster.cluster.schema.keys.records import KeyRecord, MultiRegion, load_key
from keycluster.cluster.schema.multi_region.links import LinkPeer, LinkRecord
from keycluster.cluster.schema.multi_region.records import material_ids, related_keys
from keycluster.cluster.schema.multi_region.roster import Stage
from keycluster.cluster.schema.records import StateReader
from keycluster.cluster.state_machine.multi_region.settle import shared_of
from keycluster.cluster.types import AccountId, KeyId
from keycluster.node.kms.upkeep.multi_region.messages import COMPARED_MAX, Compare, Differences

DIGEST_BYTES: Final = 16
NO_KEY: Final = b""


class Page(NamedTuple):
    request: Compare
    accounts: dict[KeyId, AccountId]
    """The account of each key in this page of the comparison."""
    outdated: list[KeyId]
    """The keys whose state must be sent to the other region in any case, and so aren't compared by their hashes."""
    next: str
    """The cursor (`after`) for the next page of keys. Empty on the last page."""

    def to_exchange(self, response: Differences) -> list[tuple[AccountId, KeyId]]:
        wanted = {*self.outdated, *response.keys}
        return [(account, key_id) for key_id, account in self.accounts.items() if key_id in wanted]


def page_after(state: StateReader, link: LinkRecord, peer: LinkPeer, after: str) -> Page:
    key_ids = related_keys(state, link.region, after=after, limit=COMPARED_MAX)
    digests, accounts, outdated = [], {}, []
    for key in (load_key(state, key_id) for key_id in key_ids):
        if key is None or not link.carries(key.account):
            continue
        accounts[key.key_id] = key.account
        related = shared_of(key).related_in(link.region)
        if related.is_missing or _awaits_offer(shared_of(key), link.region):
            digests.append((key.key_id, NO_KEY))
        elif related.has_more or (related.region_id, related.incarnation) != (peer.region_id, peer.incarnation):
            outdated.append(key.key_id)
        else:
            digests.append((key.key_id, _digest(key, related.clock, link, peer)))
    return Page(Compare(tuple(digests)), accounts, outdated, key_ids[-1] if len(key_ids) == COMPARED_MAX else "")


def _awaits_offer(shared: MultiRegion, region: str) -> bool:
    """Whether a third region has begun replicating this multi-Region key to `region`, with no known outcome yet.

    For example, this is region B, and the primary in A has begun ReplicateKey to C. A's request may have been lost, so
    B doesn't expect C to have the key until C itself reports it.
    """
    if shared.roster is None or shared.config.primary in (shared.region, region):
        return False
    return shared.roster.entry(region).stage is Stage.OFFERED and not shared.related_in(region).region_id


def differences(state: StateReader, link: LinkRecord, peer: LinkPeer, request: Compare) -> Differences:
    """Compares another region's hashes of multi-Region keys with the local ones, and returns the keys that differ.

    If a key's account isn't enabled for replication to that region, the response is as if the key didn't exist.
    """

    def digest_of(key_id: KeyId) -> bytes:
        key = load_key(state, key_id)
        if key is None or key.multi_region is None or not link.allows(key.account):
            return NO_KEY
        return _digest(key, key.multi_region.clock, link, peer)

    return Differences(
        tuple(key_id for key_id, digest in request.keys if not compare_digest(digest_of(key_id), digest))
    )


def _digest(key: KeyRecord, clock: int, link: LinkRecord, peer: LinkPeer) -> bytes:
    """Returns the hash of a multi-Region key's state that two regions compare to detect a disagreement.

    If region A is checking that it is up to date with region B, `clock` is the logical clock of B's copy of the key. B
    passes the current value, and A passes the last value that it received from B.
    """
    shared = shared_of(key)
    agreed = (shared.config.rank, sorted(material_ids(key))) if shared.shares_with(link.region, peer.region_id) else ()
    # The lineage is a random id that only the key's regions know. It salts the hash, so that no other region can test
    # guesses about the key's state.
    return sha256(msgspec.msgpack.encode((shared.lineage, clock, *agreed))).digest()[:DIGEST_BYTES]
