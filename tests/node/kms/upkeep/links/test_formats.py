"""The vectors of offers, messages and wraps in docs/internals/formats.md, which were computed from its text."""

from base64 import urlsafe_b64decode
from hashlib import sha256

import msgspec
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.asymmetric.mlkem import MLKEM768PrivateKey
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

from keycluster.cluster.crypto.hierarchy import Keyring, Purpose
from keycluster.cluster.crypto.token import NONCE_BYTES, seal_secret
from keycluster.cluster.schema.multi_region.links import LinkKeys, LinkPeer, LinkRecord, LinkState, link_row
from keycluster.cluster.schema.region.records import RegionRecord
from keycluster.cluster.wire.frames import Side, decode_client_greeting, decode_server_greeting, encode_greeting
from keycluster.node.common.system.environment import RealEntropy
from keycluster.node.kms.upkeep.links import protocol
from keycluster.node.kms.upkeep.links.keys import OpenLink
from keycluster.node.kms.upkeep.links.offers import PREFIX, read_offer, write_offer
from tests.support.format_vectors import format_vectors

EAST, WEST = format_vectors("link side")
[OFFER] = format_vectors("link offer")
KEYRING = Keyring("any", {1: bytes(32)}, 1)


def region_of(side):
    return RegionRecord(side["region"], 0, 1, region_id=side["region id"])


def public_keys(side):
    private = side["private keys"]
    signing = Ed25519PrivateKey.from_private_bytes(private[:32])
    hybrid = MLKEM768PrivateKey.from_seed_bytes(private[32:96]), X25519PrivateKey.from_private_bytes(private[96:])
    return LinkKeys(
        signing.public_key().public_bytes_raw(), b"".join(k.public_key().public_bytes_raw() for k in hybrid)
    )


def link_of(here, there):
    accounts, owner = tuple(OFFER["accounts"]), link_row(there["region"])
    sealed = seal_secret(KEYRING, 1, Purpose.LINK, secret=here["private keys"], owner=owner, nonce=bytes(NONCE_BYTES))
    record = LinkRecord(there["region"], LinkState.ACTIVE, accounts, public_keys(here), sealed, 0)
    peer = LinkPeer(there["region id"], public_keys(there), accounts, ())
    return OpenLink(region_of(here), record, peer, keyring=KEYRING, entropy=RealEntropy())


def test_offer():
    addresses = tuple(OFFER["addresses"])
    text = write_offer(region_of(EAST), link_of(EAST, WEST).record, addresses, KEYRING)
    assert urlsafe_b64decode(text.removeprefix(PREFIX)).endswith(OFFER["signature"])
    assert sha256(text.encode()).digest() == OFFER["offer sha256"]
    peer, fingerprint = read_offer(
        text, own=region_of(WEST), peer_region=EAST["region"], expected_fingerprint=OFFER["fingerprint"]
    )
    assert (peer.keys, peer.addresses, fingerprint) == (public_keys(EAST), addresses, OFFER["fingerprint"])


def test_handshake_and_messages():
    [vector] = format_vectors("link handshake")
    hello, challenge = decode_client_greeting(vector["hello"][4:]), decode_server_greeting(vector["challenge"][4:])
    assert (hello.region, hello.to_region) == (EAST["region"], WEST["region"])
    handshake = {"hello": hello, "challenge": challenge, "certificate_sha256": vector["certificate sha256"]}
    client = protocol.Session(link_of(EAST, WEST), Side.CLIENT, **handshake)
    server = protocol.Session(link_of(WEST, EAST), Side.SERVER, **handshake)
    for vector in format_vectors("link message"):
        sender, receiver = (client, server) if vector["sender"] == "client" else (server, client)
        name, *fields = vector["message"]
        fields = [bytes.fromhex(field["bytes"]) if isinstance(field, dict) else field for field in fields]
        message = getattr(protocol, name)(*fields)
        assert encode_greeting(sender.sign(message)) == vector["frame"]
        received = receiver.verify(decode_client_greeting(vector["frame"][4:]))
        assert msgspec.msgpack.encode(received) == msgspec.msgpack.encode(message)


def test_wrap():
    [vector] = format_vectors("link wrap")
    material = link_of(WEST, EAST).unwrap(vector["wrap"], account=vector["account"], binding=vector["binding"])
    assert material == vector["material"]
