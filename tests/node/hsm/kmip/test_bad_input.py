"""Malformed requests over real sockets each get a specific error, while other clients are still served."""

import ssl
from functools import reduce
from pathlib import Path

import pytest

from keycluster.node.hsm.kmip import server
from keycluster.node.hsm.kmip.fields import Fields
from keycluster.node.hsm.kmip.messages import BATCH_ITEMS_MAX
from keycluster.node.hsm.kmip.spec import (
    Algorithm,
    CipherMode,
    KeyFormat,
    ObjectType,
    Operation,
    ResultReason,
    Tag,
    UsageMask,
)
from keycluster.node.hsm.kmip.ttlv import Item, encode, enumeration, integer, octets, structure, text
from tests.support.node.hsm.kmip.kmip_cluster import (
    Files,
    RawClient,
    answers,
    attribute,
    create,
    in_thread,
    kmip_cluster,
    request,
)

ASK = request((Operation.DISCOVER_VERSIONS, ()))
GET = request((Operation.GET, (text(Tag.UNIQUE_IDENTIFIER, "x"), text(Tag.UNIQUE_IDENTIFIER, "y"))))
HEADER = structure(Tag.REQUEST_HEADER, structure(Tag.PROTOCOL_VERSION))

ENDS = {
    "the message is not a KMIP request": b"GET / HTTP/1.1\r\n\r\n",
    "a message can have at most": ASK[:4] + b"\x7f\xff\xff\xf8" + ASK[8:],
    "timed out waiting for the rest of the message": ASK[:-4],
}
"""Inputs after which the start of the next message is unknown."""

GOES_ON = {
    "doesn't end within its structure": ASK[:15] + b"\xff" + ASK[16:],
    "has the unknown type 99": ASK[:11] + b"\x63" + ASK[12:],
    "nested more than": encode(reduce(lambda inner, _: structure(Tag.REQUEST_MESSAGE, inner), range(20), structure(1))),
    "Request Header is missing": encode(structure(Tag.REQUEST_MESSAGE)),
    "Protocol Version Major is missing": encode(structure(Tag.REQUEST_MESSAGE, HEADER)),
    "KMIP 2.0 isn't supported": request((Operation.GET, ()), version=(2, 0)),
    "at most 64 operations": request(*[(Operation.QUERY, ())] * (BATCH_ITEMS_MAX + 1)),
    "Unique Identifier occurs twice": GET,
    "can't have field 540001 here": request((Operation.QUERY, (octets(0x540001, b""),))),
    "Unique Identifier is not of type text": request((Operation.GET, (integer(Tag.UNIQUE_IDENTIFIER, 1),))),
    "operation 5 isn't supported": request((5, ())),
    "the response has": request((Operation.QUERY, ()), header=(integer(Tag.MAXIMUM_RESPONSE_SIZE, 1),)),
}


def refusal(message: Item | None) -> str:
    assert message is not None
    item = Fields(message).one(Tag.BATCH_ITEM)
    assert item is not None
    return Fields(item).text(Tag.RESULT_MESSAGE) or ""


def send_all(files: Files, port: int) -> None:
    for expected, content in ENDS.items():
        with RawClient(files, port) as client:
            client.send(content)
            assert expected in refusal(client.receive())
            assert client.receive() is None
    with RawClient(files, port) as client:
        for expected, content in GOES_ON.items():
            assert expected in refusal(client.ask(content)), expected
        assert answers(client.ask(ASK))[0][0] is None


def ask_as_nobody(files: Files, port: int) -> Item | None:
    """Connects without a certificate. In TLS 1.3 the client sees the rejection only when it reads."""
    try:
        with RawClient(files, port, ssl.create_default_context(cafile=files.ca)) as client:
            return client.ask(ASK)
    except ssl.SSLError, ConnectionError:
        return None


@pytest.mark.slow
async def test_each_fault_gets_its_own_answer(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server, "MESSAGE_S_MAX", 0.5)
    async with kmip_cluster(tmp_path) as cluster:
        files = cluster.certify("kmip/careless")
        await in_thread(send_all, files, cluster.port(0))
        await in_thread(register_a_short_key, files, cluster.port(0))
        assert await in_thread(ask_as_nobody, files, cluster.port(0)) is None


def register_a_short_key(files: Files, port: int) -> None:
    """A client may call anything an AES key. Nothing can be encrypted with it."""
    key = structure(
        Tag.SYMMETRIC_KEY,
        structure(
            Tag.KEY_BLOCK,
            enumeration(Tag.KEY_FORMAT_TYPE, KeyFormat.RAW),
            structure(Tag.KEY_VALUE, octets(Tag.KEY_MATERIAL, b"short")),
            enumeration(Tag.CRYPTOGRAPHIC_ALGORITHM, Algorithm.AES),
        ),
    )
    template = structure(Tag.TEMPLATE_ATTRIBUTE, attribute("Cryptographic Usage Mask", integer(0, UsageMask.ENCRYPT)))
    cbc = structure(Tag.CRYPTOGRAPHIC_PARAMETERS, enumeration(Tag.BLOCK_CIPHER_MODE, CipherMode.CBC))
    batch = (
        (Operation.REGISTER, (enumeration(Tag.OBJECT_TYPE, ObjectType.SYMMETRIC_KEY), template, key)),
        (Operation.ACTIVATE, ()),
        (Operation.ENCRYPT, (cbc, octets(Tag.DATA, bytes(16)))),
    )
    with RawClient(files, port) as client:
        refused = [reason for reason, _ in answers(client.ask(request(*batch)))]
    assert refused == [None, None, ResultReason.CRYPTOGRAPHIC_FAILURE]


def make_key(files: Files, port: int) -> ResultReason | None:
    with RawClient(files, port) as client:
        [(refused, _)] = answers(client.ask(request(create())))
        return refused


@pytest.mark.slow
async def test_nothing_is_kept_in_one_az(tmp_path: Path) -> None:
    """An object that isn't in two AZs isn't acknowledged."""
    async with kmip_cluster(tmp_path) as cluster:
        files, port = cluster.certify("kmip/db"), cluster.port(0)
        assert await in_thread(make_key, files, port) is None
        await cluster.hsm.stop(1)
        assert await in_thread(make_key, files, port) is ResultReason.GENERAL_FAILURE
