"""Handlers that reject the operations on multi-Region keys. Regions are independent, so no key is multi-Region."""

from typing import NoReturn

from keycluster.cluster.authorisation.resolve import key_arn
from keycluster.cluster.wire import operations as wire
from keycluster.cluster.wire.errors import UnsupportedOperationException
from keycluster.node.operations.framework.invocation import Invocation


def replicate_key(call: Invocation, request: wire.ReplicateKeyRequest) -> NoReturn:
    _refuse(call, request.key_id)


def update_primary_region(call: Invocation, request: wire.UpdatePrimaryRegionRequest) -> NoReturn:
    _refuse(call, request.key_id)


def _refuse(call: Invocation, reference: str) -> NoReturn:
    key = call.record(reference)
    arn = key_arn(call.node.region_record, key.account, key.key_id)
    raise UnsupportedOperationException(f"{arn} is not a multi-Region key. Multi-Region keys are not supported.")
