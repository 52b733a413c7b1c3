"""Crypto users on an in-process HSM cluster, with the real blocking client.

async with application_cluster(tmp_path) as cluster:
    alice = await cluster.user("alice")                       # Created and logged in.
    key = await alice.generate_key(KeyType.P256, Usage.SIGN, Attributes("tls"))
"""

import hashlib
from collections.abc import AsyncIterator, Sequence
from contextlib import ExitStack, asynccontextmanager
from datetime import UTC, datetime
from functools import partial
from pathlib import Path

import trio
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec, padding
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding, load_der_public_key

from keycluster.cli.common.hsm_setup import CA, CERTIFICATE, KEY, client_files
from keycluster.client.hsm.client import HsmClient
from keycluster.client.hsm.credentials import MemberAddress, encode_credentials, read_credentials
from keycluster.client.hsm.signing import sign_digest
from keycluster.cluster.environment import TlsIdentity
from keycluster.cluster.wire.hsm import HsmRefusal, Spread
from keycluster.cluster.wire.hsm_applications import EnableApplications, ObjectInfo, SetCryptoUser, certificate_name
from keycluster.cluster.wire.hsm_mechanisms import Hash
from keycluster.cluster.wire.hsm_officer import ALL_ANSWERS, RecordCertificate
from keycluster.node.hsm.token.interface import TokenKind
from tests.support.node.hsm.cluster_in_process import HsmCluster, hsm_cluster
from tests.support.node.hsm.virtual_client import run_in_lockstep, simulated_clients
from tests.support.virtual_time import is_virtual_time

PASSWORD = "a crypto password"


async def _run_blocking(work):
    return await (run_in_lockstep if is_virtual_time() else trio.to_thread.run_sync)(work)


class ThreadedClient:
    """An `HsmClient` whose methods run in a thread, because the members need this thread's event loop."""

    def __init__(self, client: HsmClient) -> None:
        self.blocking = client

    def __getattr__(self, name: str):
        method = getattr(self.blocking, name)
        return lambda *arguments, **named: _run_blocking(partial(method, *arguments, **named))


class ApplicationCluster:
    def __init__(self, hsm: HsmCluster, folder: Path, stack: ExitStack) -> None:
        self.hsm, self._folder, self._stack = hsm, folder, stack
        self._files = 0
        self._identities: dict[tuple[str, int], TlsIdentity] = {}
        self._diallers = {}
        if is_virtual_time():
            stack.enter_context(simulated_clients(hsm.environment, self._diallers))

    async def as_officer(self, request, place: int = 0):
        """Sends a request to one member. A new crypto user also gets recorded credentials, which `identity` returns."""
        async with self.hsm.officer.link(self.hsm.members[place]) as link:
            response = await link.ask(request, ALL_ANSWERS[type(request)], deadline=trio.current_time() + 120)
        if isinstance(request, SetCryptoUser) and request.is_new:
            await self.issue(request.user, 1 + sum(user == request.user for user, _ in self._identities), place)
        return response

    async def issue(self, user: str, generation: int = 1, place: int = 0) -> TlsIdentity:
        """Issues and records credentials, which `identity` returns from now on."""
        identity = self._identities[user, generation] = self.hsm.new_client(certificate_name(user, generation))
        await self.as_officer(RecordCertificate(identity.certificate), place)
        return identity

    def identity(self, user: str, generation: int = 1) -> TlsIdentity:
        """Returns the user's latest recorded credentials, or unrecorded ones if it has none."""
        return self._identities.get((user, generation)) or self.hsm.new_client(certificate_name(user, generation))

    def credentials(self, user: str, *, generation: int = 1, places: Sequence[int] | None = None) -> Path:
        """Writes a credentials file that lists these members, by default all."""
        pem = client_files(self.identity(user, generation), self.hsm.tenant_ca)
        members = self.hsm.members if places is None else [self.hsm.members[place] for place in places]
        self._files += 1
        path = self._folder / f"{user}-{self._files}.toml"
        path.write_bytes(
            encode_credentials(
                cluster_id=self.hsm.cluster_id,
                user=user,
                certificate=pem[CERTIFICATE].decode(),
                private_key=pem[KEY].decode(),
                ca=pem[CA].decode(),
                members=[MemberAddress(each.node, each.address, each.identity_key) for each in members],
            )
        )
        return path

    def client(self, user: str, *, timeout_s: float = 20, **how) -> ThreadedClient:
        """Returns a client that hasn't logged in. With `places=[n]` it starts at that member."""
        client = HsmClient(read_credentials(self.credentials(user, **how)), timeout_s=timeout_s)
        self._diallers[client.credentials.tls] = partial(
            self.hsm.environment.network.dial_peer,
            identity=self.identity(user, how.get("generation", 1)),
            peer_ca=self.hsm.tenant_ca,
        )
        return ThreadedClient(self._stack.enter_context(client))

    async def user(self, name: str, **how) -> ThreadedClient:
        """Creates a crypto user, and returns a client that is logged in."""
        await self.as_officer(SetCryptoUser(name, PASSWORD, is_new=True), min(self.hsm.running))
        client = self.client(name, **how)
        await client.log_in(name, PASSWORD)
        return client


@asynccontextmanager
async def application_cluster(
    folder: Path, *, azs: Sequence[str] = ("a", "b"), token_kind: TokenKind = TokenKind.SOFTWARE, enable: bool = True
) -> AsyncIterator[ApplicationCluster]:
    with ExitStack() as stack:
        async with hsm_cluster(folder, azs=azs, token_kind=token_kind) as hsm:
            cluster = ApplicationCluster(hsm, folder, stack)
            if enable:
                assert await cluster.as_officer(EnableApplications()) == Spread()
            yield cluster


async def code_of(call):
    """Returns the error code with which an awaitable is refused, or None if it succeeds."""
    try:
        await call
    except HsmRefusal as refusal:
        return refusal.code
    return None


def certificate_of(key: ObjectInfo) -> bytes:
    name, day = x509.Name.from_rfc4514_string("CN=example"), datetime(2030, 1, 1, tzinfo=UTC)
    builder = x509.CertificateBuilder(name, name, load_der_public_key(key.public), 1, day, day)
    return builder.sign(ec.generate_private_key(ec.SECP256R1()), SHA256()).public_bytes(Encoding.DER)


def check_signs(client: HsmClient, key: ObjectInfo) -> None:
    """Signs a message with an RSA or EC key, and verifies the signature."""
    signature = sign_digest(client, key, hashlib.sha256(b"message").digest(), Hash.SHA256)
    algorithm = (padding.PKCS1v15(), SHA256()) if key.key_type.is_rsa else (ec.ECDSA(SHA256()),)
    load_der_public_key(key.public).verify(signature, b"message", *algorithm)


async def sign_and_verify(client: ThreadedClient, key: ObjectInfo) -> None:
    await _run_blocking(partial(check_signs, client.blocking, key))
