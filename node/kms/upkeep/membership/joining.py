"""The new node's side of a join, for `keycluster node join` (security.md, 8). `admission.py` is the region's side.

The joiner generates its keys, seals them in its data directory, and tries the token's addresses until one admits it. It
accepts a response only if all of these hold:

- The response's proof shows that the region knows the token's secret and saw the same server certificate.
- The client CA matches the token's fingerprint and issued that certificate.
- The new certificates are for the joiner's own keys.
- Every domain key unwraps.

The directory then holds a node: its secrets, an empty log and an empty state. The leader fills both once the node runs.

An interrupted join can be retried with the same token: the keys are unchanged, so the region responds again.
"""

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import override

import msgspec
import trio
from msgspec import Struct

from keycluster.cluster.environment import ByteStream, DialError, Entropy, Environment, WrapKeyPair
from keycluster.cluster.store.log import LogStore
from keycluster.cluster.store.state import StateStore
from keycluster.cluster.types import WallTime
from keycluster.cluster.versions import KNOWN
from keycluster.cluster.wire.frames import (
    GREETING_BYTES_MAX,
    FrameMalformed,
    FrameSplitter,
    Join,
    JoinAnswer,
    Refused,
    decode_server_greeting,
    encode_greeting,
)
from keycluster.host.dialling.resolver import excluding_lookups
from keycluster.node.common.identity.pki import (
    CertificateRefused,
    check_issued,
    fingerprint,
    new_private_key,
    public_key_of,
    public_key_of_private,
    sign_with_node_key,
)
from keycluster.node.common.seals.sealing import (
    PENDING_NAME,
    NodeSecrets,
    Seal,
    SealError,
    accept_generation,
    open_bytes,
    read_sealed,
    seal_bytes,
    write_secrets,
)
from keycluster.node.common.seals.source import new_seal
from keycluster.node.kms.config import NodeConfig
from keycluster.node.kms.upkeep.consensus.peer_link import lease_timing
from keycluster.node.kms.upkeep.data_directory import LOG_FOLDER, STATE_FOLDER, new_data_folder
from keycluster.node.kms.upkeep.membership.bootstrap import NO_MEMBERSHIP
from keycluster.node.kms.upkeep.membership.join_messages import (
    NONCE_BYTES,
    Admission,
    JoinMalformed,
    JoinRequest,
    Preview,
    PreviewRequest,
    ask,
    read_answer,
    read_preview,
)
from keycluster.node.kms.upkeep.membership.join_token import JoinToken

ANSWER_SECONDS_MAX = 60.0
"""Timeout per address. The region may have to elect a leader before it can respond."""

RECEIVE_BYTES = 16_384


class JoinFailed(Exception):
    """The node did not become a member. The message has the region's error, or the reason why each address failed."""


class _NotHere(Exception):
    """The contacted node can't admit the joiner right now, but a node at another address may."""


class PendingKeys(Struct, frozen=True, array_like=True):
    """The keys of a node whose join hasn't completed yet."""

    peer_key: bytes
    native_key: bytes
    wrap_private: bytes
    wrap_public: bytes

    @override
    def __repr__(self) -> str:
        return "PendingKeys()"


@dataclass(frozen=True, slots=True)
class JoinedRegion:
    """The result of a successful join, shown to the operator."""

    region: str
    client_ca: bytes  # DER.
    members: int
    """Number of other members listed in the join response."""


_encoder = msgspec.msgpack.Encoder()
_pending: msgspec.msgpack.Decoder[PendingKeys] = msgspec.msgpack.Decoder(PendingKeys)


async def join_region(config: NodeConfig, token: JoinToken, *, environment: Environment) -> JoinedRegion:
    """Asks the region to admit this node, and creates the node in the configured data directory.

    Waits up to `ANSWER_SECONDS_MAX` for each of the token's addresses. Raises `JoinFailed`, `DirectoryTaken`,
    `SealError` or `OSError`. A cancelled or failed join can be retried.
    """
    # The directory stays locked during the request, so no other process can use it until the join has finished.
    with new_data_folder(config.data, environment.disk, keep_pending=True):
        seal = await environment.disk.run(lambda: new_seal(config, disk=environment.disk, entropy=environment.entropy))
        keys = await environment.disk.run(lambda: _pending_keys(config, seal, environment))
        admitted = await _ask_everywhere(
            token, lambda address: _ask_at(address, config, token, keys, environment=environment)
        )
        await environment.disk.run(lambda: _settle_in(config, admitted, seal, environment))
    return JoinedRegion(region=admitted.region, client_ca=admitted.client_ca, members=len(admitted.contacts))


async def preview_region(token: JoinToken, *, node: str, environment: Environment, key: str = "") -> Preview:
    """Returns the settings for a node that would join with this token.

    The token stays valid. Raises `JoinFailed`.
    """

    async def ask_at(address: str) -> Preview:
        async with _connection(address, environment) as (stream, server):
            request = PreviewRequest(token.token_id, environment.entropy.random_bytes(NONCE_BYTES), node, key)
            question = ask(request, secret=token.secret, server_certificate=server)
            payload = await _exchange(stream, question)
            preview = read_preview(payload, question=question, secret=token.secret, server_certificate=server)
            _check_server(server, client_ca=preview.client_ca, token=token, now=environment.clock.wall())
            return preview

    return await _ask_everywhere(token, ask_at)


def _check_server(server: bytes, *, client_ca: bytes, token: JoinToken, now: WallTime) -> None:
    """Raises `CertificateRefused` unless the server is a node of the token's region. A thief knows its secret too."""
    if fingerprint(client_ca) != token.client_ca_fingerprint:
        raise CertificateRefused("the region's client CA doesn't match the fingerprint in the token")
    check_issued(server, authority_certificate=client_ca, now=now)


def check_admission(
    admission: Admission,
    *,
    request: JoinRequest,
    token: JoinToken,
    keys: PendingKeys,
    answer_keys: WrapKeyPair,
    server: bytes,
    environment: Environment,
) -> NodeSecrets:
    """Validates the region's join response and returns the new node's secrets.

    `answer_keys` is the key pair to which the domain keys are wrapped. `server` is the certificate that the region's
    server presented on this connection.

    Raises `CertificateRefused` or `SealError`.
    """
    now = environment.clock.wall()
    _check_server(server, client_ca=admission.client_ca, token=token, now=now)
    check_issued(admission.native_certificate, authority_certificate=admission.client_ca, now=now)
    check_issued(admission.peer_certificate, authority_certificate=admission.peer_ca, now=now)
    shown = (public_key_of(admission.peer_certificate), public_key_of(admission.native_certificate))
    if shown != (request.peer_public_key, request.native_public_key):
        raise CertificateRefused("the region issued certificates for keys that aren't this node's")
    if not admission.wraps:
        raise SealError("the region sent no domain key")
    secrets = NodeSecrets(
        region=request.region,
        node=request.node,
        peer_key=keys.peer_key,
        native_key=keys.native_key,
        wrap_private=keys.wrap_private,
        wrap_public=keys.wrap_public,
        generations=(),
        peer_certificate=admission.peer_certificate,
        native_certificate=admission.native_certificate,
        peer_ca=admission.peer_ca,
        client_ca=admission.client_ca,
        contacts=admission.contacts,
    )
    for number, wrapped in admission.wraps:
        secrets = accept_generation(secrets, number, wrapped, key_pair=answer_keys, entropy=environment.entropy)
    return secrets


def new_request(
    config: NodeConfig,
    token: JoinToken,
    keys: PendingKeys,
    *,
    entropy: Entropy,
    answer_key: bytes,
) -> JoinRequest:
    request = JoinRequest(
        version=KNOWN.newest,
        token_id=token.token_id,
        nonce=entropy.random_bytes(NONCE_BYTES),
        region=config.region,
        node=config.node,
        az=config.az,
        role=config.role,
        peer_public_key=public_key_of_private(keys.peer_key),
        native_public_key=public_key_of_private(keys.native_key),
        wrap_public_key=keys.wrap_public,
        peer_address=config.peer.advertised,
        native_address=config.native.advertised,
        aws_address=config.aws.advertised,
        timing=lease_timing(config),
        answer_key=answer_key,
    )
    return msgspec.structs.replace(request, signature=sign_with_node_key(keys.peer_key, request.signed_content))


def new_pending_keys(entropy: Entropy) -> PendingKeys:
    """Generates the keys for a node that is about to join."""
    wrap_keys = entropy.new_wrap_key_pair()
    return PendingKeys(new_private_key(entropy), new_private_key(entropy), wrap_keys.private, wrap_keys.public)


async def _ask_everywhere[T](token: JoinToken, ask_at: Callable[[str], Awaitable[T]]) -> T:
    """Tries each address once. A non-retryable error fails the join, because every node would return it."""
    setbacks = []
    for address in token.addresses:
        try:
            with trio.fail_after(ANSWER_SECONDS_MAX) as timeout, excluding_lookups(timeout):
                return await ask_at(address)
        except _NotHere as setback:
            setbacks.append(f"{address}: {setback}")
        except trio.TooSlowError:
            setbacks.append(f"{address}: no response within {ANSWER_SECONDS_MAX:g} s")
    raise JoinFailed("none of the token's addresses admitted this node:\n" + "\n".join(setbacks))


async def _ask_at(
    address: str, config: NodeConfig, token: JoinToken, keys: PendingKeys, *, environment: Environment
) -> NodeSecrets:
    async with _connection(address, environment) as (stream, server):
        entropy = environment.entropy
        fresh = entropy.new_wrap_key_pair(hybrid=True)
        request = new_request(config, token, keys, entropy=entropy, answer_key=fresh.public)
        question = ask(request, secret=token.secret, server_certificate=server)
        payload = await _exchange(stream, question)
        admission = read_answer(payload, question=question, secret=token.secret, server_certificate=server)
        return check_admission(
            admission,
            request=request,
            token=token,
            keys=keys,
            answer_keys=fresh,
            server=server,
            environment=environment,
        )


@asynccontextmanager
async def _connection(address: str, environment: Environment) -> AsyncIterator[tuple[ByteStream, bytes]]:
    """Yields a connection to a native port, and the server's unverified certificate. Raises `_NotHere`."""
    try:
        stream = await environment.network.dial_native(address, client_ca=None)
    except DialError as error:
        raise _NotHere(str(error)) from None
    try:
        if stream.peer_certificate is None:
            raise _NotHere("the server presented no certificate")
        yield stream, stream.peer_certificate
    except (JoinMalformed, CertificateRefused, SealError) as error:
        # This isn't the token's region, but another address may be. The request revealed nothing useful to this server.
        raise _NotHere(str(error)) from None
    finally:
        await stream.aclose()


async def _exchange(stream: ByteStream, question: bytes) -> bytes:
    """Sends the join request and returns the response. Raises `JoinFailed` for a final error, otherwise `_NotHere`."""
    splitter = FrameSplitter(GREETING_BYTES_MAX)
    try:
        await stream.send_all(encode_greeting(Join(question)))
        while True:
            content = await stream.receive_some(RECEIVE_BYTES)
            if not content:
                raise _NotHere("the server closed the connection without a response")
            for body in splitter.feed(content):
                return _read_reply(body)
    except (trio.BrokenResourceError, FrameMalformed) as error:
        raise _NotHere(f"the connection broke: {error}") from None


def _read_reply(body: bytes) -> bytes:
    message = decode_server_greeting(body)
    if isinstance(message, JoinAnswer):
        return message.payload
    if isinstance(message, Refused):
        if message.retryable:
            raise _NotHere(message.message)
        raise JoinFailed(f"refused ({message.code}): {message.message}")
    raise FrameMalformed("not a join response")


def _pending_keys(config: NodeConfig, seal: Seal, environment: Environment) -> PendingKeys:
    """Loads the keys of an earlier join attempt, or generates new ones and seals them to disk before they are used."""
    if environment.disk.size(config.data / PENDING_NAME):
        content = open_bytes(read_sealed(config.data, environment.disk, PENDING_NAME), seal)
        try:
            return _pending.decode(content)
        except msgspec.MsgspecError:
            raise SealError(f"{PENDING_NAME} was written by another version of keycluster: remove it") from None
    keys = new_pending_keys(environment.entropy)
    environment.disk.replace(
        config.data / PENDING_NAME, seal_bytes(_encoder.encode(keys), seal, entropy=environment.entropy)
    )
    return keys


def _settle_in(config: NodeConfig, secrets: NodeSecrets, seal: Seal, environment: Environment) -> None:
    keyring = secrets.keyring()
    keys = keyring.state_keys(keyring.newest)
    LogStore.create(environment.disk, config.data / LOG_FOLDER, keys).close()
    StateStore.create(environment.disk, config.data / STATE_FOLDER, keys, membership=NO_MEMBERSHIP).close()
    write_secrets(secrets, seal, data=config.data, disk=environment.disk, entropy=environment.entropy)
