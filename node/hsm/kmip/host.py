"""The KMIP server's access to its HSM node: the token, the audit log and the node's readiness."""

from collections.abc import Callable

from keycluster.cluster.environment import Clock, Helpers
from keycluster.cluster.wire.hsm import Content, Decrypt, Encrypt, HsmCode, HsmRefusal, MakeKey
from keycluster.node.common.hsm_protocol.facts import KMIP_KEY
from keycluster.node.hsm.keys import TenantKeys, refusal_of
from keycluster.node.hsm.kmip.client_access import ClientAccess
from keycluster.node.hsm.kmip.clients import KmipClient
from keycluster.node.hsm.membership import MembershipCommands
from keycluster.node.hsm.rate_limit import KeyUseLimiter
from keycluster.node.hsm.state.log import HsmLog, NotLogged
from keycluster.node.hsm.state.log_files import LogEntry
from keycluster.node.hsm.token.interface import Token, TokenError


class KmipHost:
    """The HSM node's services for KMIP operations. All methods may raise `HsmRefusal`."""

    def __init__(
        self,
        *,
        members: MembershipCommands,
        access: ClientAccess,
        keys: TenantKeys,
        token: Token,
        log: HsmLog,
        rate: KeyUseLimiter,
        clock: Clock,
        helpers: Helpers,
    ) -> None:
        self._members = members
        self._access = access
        self._keys = keys
        self._token = token
        self._log = log
        self._rate = rate
        self._clock = clock
        self._helpers = helpers

    async def check(self, client: KmipClient) -> None:
        """Rejects blocked and revoked clients, and all clients while the node isn't ready."""
        await self._access.check(client)
        trouble = self._members.trouble() or self._log.trouble
        if trouble:
            raise HsmRefusal(HsmCode.NOT_READY, trouble)

    async def random_bytes(self, count: int) -> bytes:
        """Returns random bytes from the token's generator."""
        try:
            return await self._token.random_bytes(count)
        except TokenError as error:
            raise refusal_of(error) from None

    async def compute[T](self, work: Callable[[], T]) -> T:
        """Runs an RSA or EC operation off the event loop."""
        return await self._helpers.compute(work)

    async def encrypt(self, content: bytes, aad: bytes) -> bytes:
        """Encrypts data under the HSM's internal key that protects all stored KMIP objects.

        If that key doesn't exist yet or can no longer encrypt, new key material is generated automatically.
        """
        try:
            return await self._use(Encrypt(KMIP_KEY, content, aad))
        except HsmRefusal as refusal:
            # Material stops encrypting when the cluster's masking keys are rotated, or when its quota of AES-GCM
            # encryptions runs out. The quota is divided among the HSM nodes, so each lost node takes part of it along.
            is_exhausted = refusal.code is HsmCode.KEY_EXHAUSTED
            if not is_exhausted and refusal.code is not HsmCode.KEY_NOT_FOUND:
                raise
        try:
            # Nobody else could do this: no HSM user has access to the key, and KMIP clients can't choose another.
            await self._keys.make(MakeKey(KMIP_KEY), b"", is_additional=is_exhausted)
        except TokenError as error:
            raise refusal_of(error) from None
        return await self._use(Encrypt(KMIP_KEY, content, aad))

    async def decrypt(self, content: bytes, aad: bytes) -> bytes:
        """Decrypts data that `encrypt` produced on any node of the HSM cluster."""
        return await self._use(Decrypt(KMIP_KEY, content, aad))

    def charge(self) -> None:
        """Counts one use of a key towards the node's rate limit."""
        if not self._rate.take(1):
            raise HsmRefusal(HsmCode.THROTTLED, "this HSM node's rate limit (uses_per_second) is exceeded")

    async def _use(self, request: Encrypt | Decrypt) -> bytes:
        self.charge()
        [answer] = await self._keys.use([request])
        if isinstance(answer, HsmRefusal):
            raise answer
        return answer.content if isinstance(answer, Content) else b""

    async def record(self, client: KmipClient, operation: str, uid: str, outcome: str) -> None:
        """Writes an operation to the node's audit log, and waits until it is on disk. `outcome` is empty on success."""
        self._log.put(LogEntry(self._clock.wall(), client.name, client.address, "", operation, uid, "", outcome))
        try:
            await self._log.kept()
        except NotLogged as reason:
            raise HsmRefusal(HsmCode.NOT_READY, str(reason)) from None
