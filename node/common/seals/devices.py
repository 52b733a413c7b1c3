"""Encrypts and decrypts a slot's secret with the key of a `pkcs11` or `kms` seal. All functions block."""

import os
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

import msgspec

from keycluster.cluster.environment import Disk
from keycluster.node.common.seals.pin_guard import PinGuard
from keycluster.node.common.seals.programs import (
    RESPONSE_BYTES_MAX,
    HelperRequest,
    HelperResponse,
    PinRejected,
    call_helper,
)
from keycluster.node.common.seals.sealing import SealError
from keycluster.node.common.settings.seals import SealConfig, SealKind, is_in_keycluster, key_region, sealing_regions

CONTEXT_REGION: Final = "keycluster:seal:region"
CONTEXT_NODE: Final = "keycluster:seal:node"
"""The keys of the encryption context. A policy can tie them to a principal, and the key's audit trail shows them."""

_NETWORK_VARIABLES: Final = ("HTTPS_PROXY", "https_proxy", "NO_PROXY", "no_proxy")


@dataclass(frozen=True, slots=True)
class SealOwner:
    """The node that a seal protects."""

    region: str
    """Empty for an HSM node."""
    node: str
    data: Path
    disk: Disk
    pin_guards: dict[SealConfig, PinGuard] = field(default_factory=dict, compare=False)


def encrypt_secret(seal: SealConfig, owner: SealOwner, secret: bytes) -> HelperResponse:
    """Encrypts the secret. A token's key is generated if it is missing. Raises `SealError`."""
    return _call(seal, owner, secret, encrypts=True, asks_sealed_by=True)


def decrypt_secret(seal: SealConfig, owner: SealOwner, ciphertext: bytes, *, is_enrolled: bool = False) -> bytes:
    """`is_enrolled`: the ciphertext was created with these settings. Raises `SealError`."""
    return _call(seal, owner, ciphertext, encrypts=False, is_enrolled=is_enrolled).content


def reuse_secret(seal: SealConfig, owner: SealOwner, ciphertext: bytes) -> HelperResponse:
    """Decrypts the key of a slot that a change keeps. The response serves `refuse_cycle` too. Raises `SealError`."""
    return _call(seal, owner, ciphertext, encrypts=False, is_enrolled=True, asks_sealed_by=True)


def refuse_own_region(seal: SealConfig, region: str) -> None:
    """Raises `SealError` if the seal is a key in the node's own region."""
    if is_in_keycluster(seal) and key_region(seal) == region:
        raise SealError(
            f"region {region} can't be sealed by its own key, because it couldn't start once all its nodes had "
            "stopped: use a key in a region with another name"
        )


def refuse_cycle(seals: SealConfig, region: str, responses: Sequence[HelperResponse | None]) -> None:
    """Raises `SealError` if every seal is a key in a region with a node that needs `region` to start.

    `responses` has an entry for each seal: its helper's response, or None if it has no helper.

    The helper asks the running nodes in the seal's endpoints file. So this misses stopped nodes, seals with a `url`,
    and cycles of three or more regions.
    """
    if all(response is not None and (region,) in response.sealed_by for response in responses):
        raise SealError(
            f"regions {' and '.join((region, *sealing_regions(seals)))} would seal each other, so neither could start "
            "once both had stopped: give this node a second seal of another kind"
        )


def rejected_pin_file(seal: SealConfig, data: Path) -> Path:
    """Returns the path of the file that identifies the PIN file that the token has rejected, if any."""
    return data / f"pin-rejected.{seal.name}"


def is_pin_rejected(seal: SealConfig, data: Path, disk: Disk) -> bool:
    """Whether the token has rejected the PIN, and the PIN file hasn't been written since. Raises `SealError`."""
    return _pin_guard(seal, data, disk).is_rejected()


def _call(
    seal: SealConfig,
    owner: SealOwner,
    content: bytes,
    *,
    encrypts: bool,
    is_enrolled: bool = False,
    asks_sealed_by: bool = False,
) -> HelperResponse:
    request = HelperRequest(encrypts=encrypts, content=content, key=seal.key, seconds=seal.timeout_seconds)
    if seal.kind is SealKind.PKCS11:
        settings = {"module": str(seal.module), "token": seal.token, "pin_file": str(seal.pin_file)}
        return _call_token(seal, owner, msgspec.structs.replace(request, **settings))
    file, known = owner.data / f"seal-addresses.{seal.name}", b""
    with suppress(OSError):
        known = (owner.disk.read(file) or b"")[:RESPONSE_BYTES_MAX]
    response = call_helper(
        seal,
        msgspec.structs.replace(
            request,
            is_enrolled_alias=is_enrolled and "alias/" in seal.key,
            asks_sealed_by=asks_sealed_by,
            addresses=known,
            endpoints=str(seal.endpoints or ""),
            region=key_region(seal),
            url=seal.url,
            context={CONTEXT_NODE: owner.node} | ({CONTEXT_REGION: owner.region} if owner.region else {}),
            variables={} if seal.endpoints else aws_variables(seal, os.environ),
        ),
    )
    if response.addresses not in (b"", known):
        with suppress(OSError):  # A new node may have no data directory yet.
            owner.disk.replace(file, response.addresses)
    return response


def aws_variables(seal: SealConfig, environment: Mapping[str, str]) -> dict[str, str]:
    """Returns the node's variables that boto3 needs. The seal's own `variables` replace the node's `AWS_*` ones.

    An endpoint URL is never inherited: it would be that of the audit bucket.
    """
    inherited = {name: environment[name] for name in ("HOME", *_NETWORK_VARIABLES) if name in environment}
    if not seal.variables:
        names = (name for name in environment if name.startswith("AWS_") and not name.startswith("AWS_ENDPOINT_URL"))
        inherited |= {name: environment[name] for name in names}
    return inherited | dict(seal.variables)


def _call_token(seal: SealConfig, owner: SealOwner, request: HelperRequest) -> HelperResponse:
    guard = owner.pin_guards.setdefault(seal, _pin_guard(seal, owner.data, owner.disk))
    try:
        request = msgspec.structs.replace(request, is_pin_in_doubt=guard.begin())
        try:
            response = call_helper(seal, request)
        except PinRejected as error:
            raise guard.rejected(str(error)) from None
        except SealError as error:
            if isinstance(error.__cause__, TimeoutError):
                guard.interrupted()
            raise
    finally:
        guard.end()
    guard.accepted()
    return response


def _pin_guard(seal: SealConfig, data: Path, disk: Disk) -> PinGuard:
    assert seal.pin_file is not None
    return PinGuard(seal.token, seal.pin_file, rejected_pin_file(seal, data), disk)
