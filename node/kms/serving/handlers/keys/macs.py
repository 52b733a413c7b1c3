"""Data-plane handlers for HMAC keys. Checks follow the order in `encryption.py`."""

import hmac
from typing import Final

from keycluster.cluster.crypto.key_pairs import hash_of
from keycluster.cluster.key_specs import GENERATE_VERIFY_MAC
from keycluster.cluster.wire import operations as wire
from keycluster.cluster.wire.errors import KMSInvalidMacException
from keycluster.node.kms.serving.caches.cached_key import CachedKey
from keycluster.node.kms.serving.framework.invocation import Handler, Invocation
from keycluster.node.kms.serving.handlers.keys.use_checks import end_dry_run, usable_key


def generate_mac(call: Invocation, request: wire.GenerateMacRequest) -> wire.GenerateMacResponse:
    key = usable_key(call, request.key_id, GENERATE_VERIFY_MAC, request.mac_algorithm)
    end_dry_run(request.dry_run)
    return wire.GenerateMacResponse(key_id=key.arn, mac=_mac(key, request), mac_algorithm=request.mac_algorithm)


def verify_mac(call: Invocation, request: wire.VerifyMacRequest) -> wire.VerifyMacResponse:
    key = usable_key(call, request.key_id, GENERATE_VERIFY_MAC, request.mac_algorithm)
    if not hmac.compare_digest(request.mac, _mac(key, request)):
        raise KMSInvalidMacException
    end_dry_run(request.dry_run)
    return wire.VerifyMacResponse(key_id=key.arn, mac_valid=True, mac_algorithm=request.mac_algorithm)


def _mac(key: CachedKey, request: wire.GenerateMacRequest | wire.VerifyMacRequest) -> bytes:
    return hmac.digest(key.secret, request.message, hash_of(request.mac_algorithm).name)


HANDLERS: Final[dict[str, Handler]] = {"GenerateMac": generate_mac, "VerifyMac": verify_mac}
