"""A single request and response on another node's peer port, as opposed to the long-lived streams of `peers.py`."""

from contextlib import suppress
from typing import Final

import trio

from keycluster.cluster.environment import Network
from keycluster.node.common.seals.sealing import NodeSecrets
from keycluster.node.kms.upkeep.consensus.peer_link import (
    FrameReader,
    Opening,
    PeerProtocolError,
    decode_opening,
    encode_opening,
)
from keycluster.node.kms.upkeep.consensus.peers import Peer

ANSWER_S_MAX: Final = 5.0


async def call_peer(peer: Peer, opening: Opening, *, network: Network, secrets: NodeSecrets) -> Opening | None:
    """Sends `opening` and returns the response, or None if the node is reachable but sends no valid response.

    Raises `DialError` if no node with the expected key is at the address.
    """
    stream = await network.dial_peer(
        peer.address,
        identity=secrets.peer_identity,
        peer_ca=secrets.peer_cas,
        expected_public_key=peer.identity_key,
    )
    try:
        with trio.move_on_after(ANSWER_S_MAX), suppress(PeerProtocolError, trio.BrokenResourceError):
            await stream.send_all(encode_opening(opening))
            body = await FrameReader(stream).read()
            if body is not None:
                return decode_opening(body, region=secrets.region)
        return None
    finally:
        await stream.aclose()
