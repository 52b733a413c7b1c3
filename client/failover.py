"""Fails cryptographic calls on multi-Region keys over to other regions (docs/keys/failover.md).

- A call leaves a region only if that region is unavailable. These calls write nothing, so repeating them is safe.
- Once a region has refused a call, the regions after it don't get such a call until it accepts one again. Otherwise an
  outage would undo a revocation that this client has already seen.
- A restored region that may have lost a call's only key counts as unavailable for that call. A missing alias or a
  denial never does: the key behind it may be disabled, or another account's.
- Aliases are regional. Another region's response counts only if its alias names a multi-Region key, and the same one as
  in the client's own region, if the client has seen that.
- Only a failed health check marks a region as down. A failed call merely starts one, because its cause may be a short
  timeout, or one replica that is behind.
- After an outage, a region comes after the others until it has compared keys with them. It would encrypt with material
  that they have rotated out.
"""

import logging
from collections.abc import Hashable, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Final

import anyio
import msgspec

from keycluster.client import errors
from keycluster.client.calls import Operation, reading
from keycluster.client.envelope.format import PUBLIC_KEY_NAME
from keycluster.client.region import PAUSE_SECONDS_MAX, Region
from keycluster.client.related_keys import in_region, is_alias, multi_region_id, multi_region_id_in, region_of
from keycluster.client.renewal import REJECTIONS
from keycluster.cluster.wire.errors import MAY_BE_LOST
from keycluster.cluster.wire.key_ids import MULTI_REGION_PATTERN
from keycluster.cluster.wire.nodes import ListNodesRequest, ListNodesResponse
from keycluster.cluster.wire.operations import Shape
from keycluster.cluster.wire.sts import GetCallerIdentityRequest, GetCallerIdentityResponse

PATIENCE_SECONDS: Final = 2.0
"""The time for which a call is retried in one region. It covers an election, and the expiry of a dead node's lease."""
CHECK_SECONDS: Final = 2.0
PAUSE_SECONDS: Final = 0.1
BEHIND_SECONDS_MAX: Final = 10.0
"""The longest pause between checks of a region that is behind. That can last for days, and each check is audited."""
REMEMBERED_MAX: Final = 10_000
"""The most aliases, and the most refusals of each region, that a client remembers. The oldest is forgotten first."""

KEY_FIELDS: Final[Mapping[str, Mapping[str, str]]] = {
    **{
        name: {"key_id": "key_id"}
        for name in (
            "Encrypt",
            "Decrypt",
            "GenerateDataKey",
            "GenerateDataKeyWithoutPlaintext",
            "GenerateDataKeyPair",
            "GenerateDataKeyPairWithoutPlaintext",
            "GetPublicKey",
            "Sign",
            "Verify",
            "GenerateMac",
            "VerifyMac",
            "DeriveSharedSecret",
            "Encapsulate",
            "Decapsulate",
        )
    },
    "ReEncrypt": {"source_key_id": "source_key_id", "destination_key_id": "key_id"},
    "GenerateRandom": {},
}
"""The operations that fail over. Each request field that names a key maps to the response field with its ARN."""

_HEALTH_CHECK: Final = reading("sts:GetCallerIdentity", lambda: GetCallerIdentityResponse)
"""Needs a lease, but no permission."""
_LIST_NODES: Final = reading("ListNodes", lambda: ListNodesResponse)
_CONTEXT_FIELDS: Final = ("encryption_context", "source_encryption_context", "destination_encryption_context")
_LOGIN: Final = "login"

log = logging.getLogger(__name__)
log.addHandler(logging.NullHandler())


def is_unavailability(error: errors.KeyclusterError) -> bool:
    """Whether the region couldn't decide the call. Throttling is a decision: failing over would evade a rate limit."""
    if isinstance(error, errors.KmsError):
        return error.retryable and not isinstance(error, errors.ThrottlingException)
    return isinstance(error, errors.DeadlineExceeded | errors.NodesUnreachable | errors.NodeNotTrusted)


@dataclass(slots=True, eq=False)
class _RegionState:
    name: str
    region: Region
    is_down: bool = False
    has_been_away: bool = False
    """Whether it has failed to respond, and hasn't caught up with the client's other regions since."""
    is_behind: bool = False
    is_being_checked: bool = False
    refusals: dict[Hashable, str] = field(default_factory=dict)
    """Error codes by the refusal's scope: `_LOGIN`, a key, or the result of `Failover._permission`."""


@dataclass(frozen=True, slots=True)
class _Call:
    operation: str
    request: Shape
    keys: Mapping[str, str]
    """The multi-Region key's id or the alias, by request field."""

    def is_lost(self, error: errors.KeyclusterError) -> bool:
        """Whether the error says that a restore may have lost every key that the call uses."""
        is_missing = isinstance(error, errors.NotFoundException) and error.message.endswith(MAY_BE_LOST)
        return is_missing and len({*self.keys.values()}) == 1


class _WrongKey(errors.KeyClientError):
    """Another region has used an unrelated or refused key. Callers see it only as a note."""


class Failover:
    """Routes calls between regions, of which the first is the client's own. The client opens and closes them."""

    def __init__(self, regions: Mapping[str, Region]) -> None:
        self._regions = [_RegionState(name, region) for name, region in regions.items()]
        self._home = self._regions[0]
        self._aliases: dict[str, str | None] = {}
        """The key id that each alias last had in the client's own region, or None for a single-Region key."""

    async def connect(self, timeout: float) -> None:
        """Waits until one region serves. Raises the error of a refused login."""
        await self._route(_HEALTH_CHECK, _Call(_HEALTH_CHECK.name, GetCallerIdentityRequest(), {}), timeout)

    async def call[R](self, operation: Operation[R], request: Shape, timeout: float) -> R:
        """Makes one call, within `timeout` seconds for all regions together."""
        keys = self._keys_of(operation.name, request)
        if keys is None:
            return await self._home.region.call(operation, request, timeout=timeout)
        return await self._route(operation, _Call(operation.name, request, keys), timeout)

    def _keys_of(self, operation: str, request: Shape) -> dict[str, str] | None:
        """Returns `_Call.keys`, or None if only the client's own region can serve the request."""
        if operation not in KEY_FIELDS or getattr(request, "custom_key_store_id", None) is not None:
            return None
        keys = {}
        for name in KEY_FIELDS[operation]:
            given, blob, key = getattr(request, name), getattr(request, "ciphertext_blob", None), None
            if isinstance(given, str):
                is_own_alias = is_alias(given) and region_of(given) in (None, self._home.name)
                key = given if is_own_alias else multi_region_id(given)
            elif given is None and isinstance(blob, bytes | bytearray | memoryview):
                key = multi_region_id_in(bytes(blob))
            if key is None:
                return None
            keys[name] = key
        return keys

    async def _route[R](self, operation: Operation[R], call: _Call, timeout: float) -> R:
        """Tries the regions in rounds until the deadline, so that a call also survives a short outage of all."""
        deadline = anyio.current_time() + timeout
        failures: dict[_RegionState, errors.KeyclusterError] = {}
        tried: list[_RegionState] = []  # In this round.
        useless: list[_RegionState] = []
        while True:
            allowed, limit = self._allowed(call)  # Another call may have been refused meanwhile.
            usable = [one for one in allowed if one not in useless]
            untried = sorted((one for one in usable if one not in tried), key=lambda one: (one.is_down, one.is_behind))
            seconds = max(0.0, deadline - anyio.current_time())
            if not untried:
                if not usable or seconds <= PAUSE_SECONDS_MAX:
                    raise self._outcome(failures, limit)
                tried.clear()
                await anyio.sleep(PAUSE_SECONDS)
                continue
            state = untried[0]
            # A region that accepts the call and never responds must leave time for the others.
            seconds /= sum(one.is_down == state.is_down for one in untried)
            try:
                return await self._attempt(state, operation, call, seconds)
            except errors.ThrottlingException:
                if deadline - anyio.current_time() <= 2 * PAUSE_SECONDS_MAX:
                    raise
                await anyio.sleep(PAUSE_SECONDS)
            except errors.KeyclusterError as error:
                lacks_key = state is not self._home and isinstance(error, errors.NotFoundException | _WrongKey)
                lacks_key |= call.is_lost(error)
                if is_unavailability(error):
                    state.has_been_away |= not isinstance(error, errors.KmsError)
                    self._start_check(state)
                elif not lacks_key:
                    raise
                failures.setdefault(state, error)
                (useless if lacks_key or isinstance(error, errors.NodeNotTrusted) else tried).append(state)

    def _outcome(self, failures: Mapping[_RegionState, errors.KeyclusterError], limit: str) -> errors.KeyclusterError:
        error = failures[self._home]
        for state, other in failures.items():
            if state is not self._home:
                error.add_note(f"in {state.name}: {other if isinstance(other, _WrongKey) else repr(other)}")
        if limit:
            error.add_note(f"no failover: {limit}")
        return error

    async def _attempt[R](self, state: _RegionState, operation: Operation[R], call: _Call, seconds: float) -> R:
        named = {name: key for name in call.keys if (key := getattr(call.request, name)) is not None}
        local = {name: in_region(key, region=state.name) for name, key in named.items()}
        request = msgspec.structs.replace(call.request, **local)
        try:
            response = await state.region.call(operation, request, timeout=seconds, patience=PATIENCE_SECONDS)
        except errors.KmsError as error:
            for scope in self._refused_scopes(call, error):
                _remember(state.refusals, scope, error.code)
            raise
        except errors.CredentialsUnavailable as error:
            if isinstance(error.__cause__, errors.KmsError):  # The region has refused the role.
                _remember(state.refusals, _LOGIN, error.__cause__.code)
            raise
        for name, key in call.keys.items():
            if is_alias(key):
                self._check_alias(state, key, arn=getattr(response, KEY_FIELDS[call.operation][name]))
        if state.refusals:
            for scope in self._scopes(call):
                state.refusals.pop(scope, None)
        return response

    def _check_alias(self, state: _RegionState, alias: str, *, arn: str) -> None:
        key_id = multi_region_id(arn)
        if state is self._home:
            _remember(self._aliases, alias, key_id)
        elif key_id is None or key_id != self._aliases.get(alias, key_id):
            raise _WrongKey(f"{alias} names {arn}, which isn't related to its key in {self._home.name}")
        for earlier in self._regions[: self._regions.index(state)]:
            if key_id in earlier.refusals:
                raise _WrongKey(f"{alias} names a key that {earlier.name} refused with {earlier.refusals[key_id]}")

    # Refusals.

    def _allowed(self, call: _Call) -> tuple[list[_RegionState], str]:
        """Returns the regions that may get the call, and the reason if those aren't all."""
        for key in call.keys.values():
            if self._aliases.get(key, key) is None:
                return [self._home], f"{key} names a single-Region key"
        for count, state in enumerate(self._regions[:-1], 1):
            for scope in self._scopes(call) if state.refusals else ():
                if scope in state.refusals:
                    return self._regions[:count], f"{state.name} last refused such a call with {state.refusals[scope]}"
        return self._regions, ""

    def _scopes(self, call: _Call) -> list[Hashable]:
        """Returns the scopes of all refusals that would apply to the call."""
        keys = call.keys.values()
        return [_LOGIN, self._permission(call), *keys, *(self._aliases.get(key) for key in keys)]

    def _refused_scopes(self, call: _Call, error: errors.KmsError) -> list[Hashable]:
        if isinstance(error, REJECTIONS):
            return [] if is_unavailability(error) else [_LOGIN]
        if isinstance(error, errors.AccessDeniedException):
            return [self._permission(call)]
        if isinstance(error, errors.DisabledException | errors.KMSInvalidStateException):
            # Only the message says which key an alias names, and which of ReEncrypt's keys is meant.
            key_ids = MULTI_REGION_PATTERN.findall(error.message)[:1]
            if any(self._aliases.get(key, key) in key_ids for key in call.keys.values()):
                return key_ids
            return [*key_ids, *filter(is_alias, call.keys.values())]
        return []

    @staticmethod
    def _permission(call: _Call) -> int:
        """Identifies calls that a policy treats alike, so that one tenant's denial doesn't stop another's failover.

        It is a hash, because a context can have kilobytes. A signed message's public key differs in every call.
        """
        contexts = (getattr(call.request, name, None) or {} for name in _CONTEXT_FIELDS)
        pairs = [sorted(repr(pair) for pair in context.items() if pair[0] != PUBLIC_KEY_NAME) for context in contexts]
        return hash((call.operation, *call.keys.values(), repr(pairs)))

    # Health checks.

    def _start_check(self, state: _RegionState) -> None:
        if not state.is_being_checked:
            state.region.start_soon(partial(self._check_until_available, state))
            state.is_being_checked = True

    async def _check_until_available(self, state: _RegionState) -> None:
        pause = PAUSE_SECONDS_MAX
        try:
            while True:
                try:
                    await state.region.call(_HEALTH_CHECK, GetCallerIdentityRequest(), timeout=CHECK_SECONDS)
                    if not state.has_been_away or not await self._is_behind(state):
                        break
                    state.is_down, state.is_behind, pause = False, True, min(1.25 * pause, BEHIND_SECONDS_MAX)
                except errors.ClientClosed:
                    return
                except errors.KeyclusterError as error:
                    if not is_unavailability(error):
                        break
                    if not state.is_down:
                        log.warning("region %s is unavailable: %r", state.name, error)
                    state.is_down, state.has_been_away, pause = True, True, PAUSE_SECONDS_MAX
                await anyio.sleep(pause)
            if state.is_down or state.is_behind:
                log.info("region %s is available again", state.name)
        finally:
            state.is_down = state.is_behind = state.has_been_away = state.is_being_checked = False

    async def _is_behind(self, state: _RegionState) -> bool:
        listed = await state.region.call(_LIST_NODES, ListNodesRequest(), timeout=CHECK_SECONDS)
        return any(other.name in (listed.may_be_behind or ()) for other in self._regions)


def _remember[K, V](entries: dict[K, V], key: K, value: V) -> None:
    entries.pop(key, None)
    entries[key] = value
    if len(entries) > REMEMBERED_MAX:
        del entries[next(iter(entries))]
