"""The helper process of a `kms` seal (node/common/seals/programs.py): one Encrypt or Decrypt in another Keycluster
region or in AWS KMS.

It is in this package because it uses the client, which a node's own code must not import.

A ciphertext identifies its key, so a seal that was enrolled by an alias decrypts without naming one, and the alias may
move. Only if that is denied does it name the alias, for policies that test `kms:RequestAlias`.
"""

import os
import socket
import ssl
from contextlib import suppress
from typing import Any, Final

import msgspec
import trio

from keycluster.client import errors
from keycluster.client.endpoints import Endpoints, read_endpoints
from keycluster.client.key_client import KeyClient
from keycluster.client.related_keys import related_key
from keycluster.host.dialling.resolver import RESOLVER, Addresses
from keycluster.host.dialling.trust import system_bundle
from keycluster.node.common.seals.programs import HelperRequest, HelperResponse, serve_helper
from keycluster.node.common.seals.sealing import SealError, SealUnavailable
from keycluster.node.common.system.hardening import harden

CALL_SHARE: Final = 1 / 6
"""The part of the seal's timeout that one call gets, so that the helper reports its own error before it is killed."""
LOOKUP_SHARE: Final = 1 / 2
"""The part for name resolution, which precedes the calls. After it, the last known addresses are used."""

_WRONG_KEY: Final = {
    "IncorrectKeyException": "another key sealed this node; if this is a moved alias, allow kms:Decrypt on the old key",
    "InvalidCiphertextException": "the key didn't seal this node, or the node's name or region was edited",
    "InvalidKeyUsageException": "the seal needs a symmetric encryption key",
}
"""Errors that no retry fixes. After all others, the key's owner may still enable the key or allow the call."""
_REMEDIES: Final = {
    "DisabledException": "the key is disabled",
    "KMSInvalidStateException": "the key is pending deletion or has no key material",
    "NotFoundException": "the key was deleted, never existed, or is hidden from this access key",
}


def handle(request: HelperRequest) -> HelperResponse:
    request = msgspec.structs.replace(request, key=related_key(request.key, region=request.region))
    found: dict[str, Addresses] = {}
    response = (_call_keycluster if request.endpoints else _call_aws)(request, found)
    named = {host: sorted(addresses) for host, addresses in sorted(found.items()) if host not in addresses}
    return msgspec.structs.replace(response, addresses=msgspec.json.encode(named) if named else b"")


async def _resolve(endpoints: Endpoints, request: HelperRequest, found: dict[str, Addresses]) -> None:
    """Waits for whole lookups, because none outlives this process to correct an outdated address."""

    async def resolve(host: str) -> None:
        with suppress(OSError):  # The client reports it, if no other node responds.
            with trio.move_on_after(request.seconds * LOOKUP_SHARE):
                await RESOLVER.refresh(host, trio.sleep)
                await RESOLVER.resolve(host, trio.sleep)
            found[host] = RESOLVER.resolve_blocking(host, 0)

    RESOLVER.restore(request.addresses)
    async with trio.open_nursery() as nursery:
        for node in endpoints.nodes:
            nursery.start_soon(resolve, node.host)


def _fall_back_to_known_addresses(request: HelperRequest, found: dict[str, Addresses]) -> None:
    """Wraps this process's `getaddrinfo`, because boto3 has no hook. Its timeouts already exclude lookups."""
    look_up, known = socket.getaddrinfo, {}
    with suppress(ValueError, msgspec.MsgspecError):
        known = msgspec.json.decode(request.addresses, type=dict[str, Addresses])

    def getaddrinfo(host: Any, *arguments: Any, **options: Any) -> list[Any]:
        if host not in found:
            try:
                found[host] = tuple(str(one[4][0]) for one in look_up(host, None, type=socket.SOCK_STREAM))
            except socket.gaierror:
                if host not in known:
                    raise
                found[host] = known[host]
        results = []
        for address in found[host]:
            with suppress(socket.gaierror):  # The caller wants another address family.
                results += look_up(address, *arguments, **options)
        return results

    socket.getaddrinfo = getaddrinfo


def _call_keycluster(request: HelperRequest, found: dict[str, Addresses]) -> HelperResponse:
    try:
        endpoints = read_endpoints(request.endpoints, request.region)
        client = KeyClient(endpoints, timeout=request.seconds * CALL_SHARE, discover_nodes=False)
    except ssl.SSLError:
        raise SealError(f"the CA file that {request.endpoints} names contains no certificate") from None
    except OSError as error:
        raise SealError(f"{error.filename or f'the CA file of {request.endpoints}'}: {error.strerror}") from None
    except ValueError as error:
        raise SealError(str(error)) from None
    trio.run(_resolve, endpoints, request, found)
    try:
        return trio.run(_use_client, client, endpoints, request)
    except errors.KmsError as error:
        raise _refusal(request, error.code, error.message) from None
    except errors.CredentialsUnavailable as error:
        raise SealUnavailable(f"there are no credentials for region {request.region}: {error}") from None
    except errors.KeyClientError as error:
        raise SealUnavailable(
            f"region {request.region} is unreachable: {error}. If it is sealed by this node's region, one of the two "
            "needs another seal to start"
        ) from None


async def _use_key(client: KeyClient, request: HelperRequest) -> bytes:
    content, context = request.content, request.context
    if request.encrypts:
        return (await client.encrypt(key_id=request.key, plaintext=content, encryption_context=context)).ciphertext_blob
    if request.is_enrolled_alias:
        with suppress(errors.AccessDeniedException):
            return (await client.decrypt(ciphertext_blob=content, encryption_context=context)).plaintext or b""
    decrypted = await client.decrypt(ciphertext_blob=content, key_id=request.key, encryption_context=context)
    return decrypted.plaintext or b""


async def _use_client(client: KeyClient, endpoints: Endpoints, request: HelperRequest) -> HelperResponse:
    async with client:
        content = await _use_key(client, request)
        sealed_by: list[tuple[str, ...]] = []

        async def ask(node: str) -> None:
            with suppress(errors.KeyclusterError):  # The node is down.
                sealed_by.append((await client.at(node).list_nodes()).sealed_by or ())

        async with trio.open_nursery() as nursery:
            for node in endpoints.nodes if request.asks_sealed_by else ():
                nursery.start_soon(ask, node.node)
        return HelperResponse(content=content, sealed_by=tuple(sealed_by))


def _call_aws(request: HelperRequest, found: dict[str, Addresses]) -> HelperResponse:
    _fall_back_to_known_addresses(request, found)
    os.environ.update(request.variables)  # Set here, so that /proc/PID/environ shows no credentials.
    if bundle := system_bundle():  # botocore would use its own list of CAs. `AWS_CA_BUNDLE` still comes first.
        os.environ.setdefault("REQUESTS_CA_BUNDLE", bundle)
    try:
        import boto3  # noqa: PLC0415
        from botocore.config import Config  # noqa: PLC0415
        from botocore.exceptions import BotoCoreError, ClientError  # noqa: PLC0415
    except ImportError:
        raise SealError(
            "a key in AWS KMS needs the package boto3: in Keycluster's source directory, run pip install '.[aws]'"
        ) from None
    seconds = request.seconds * CALL_SHARE
    config = Config(
        connect_timeout=seconds,
        read_timeout=seconds,
        retries={"mode": "standard", "total_max_attempts": 2},
        ignore_configured_endpoint_urls=True,  # Only `url` is checked for TLS.
    )
    arguments = {"KeyId": request.key, "EncryptionContext": request.context}
    try:
        kms = boto3.client("kms", region_name=request.region, endpoint_url=request.url or None, config=config)
        if request.encrypts:
            return HelperResponse(content=kms.encrypt(Plaintext=request.content, **arguments)["CiphertextBlob"])
        if request.is_enrolled_alias:
            try:
                decrypted = kms.decrypt(CiphertextBlob=request.content, EncryptionContext=request.context)
                return HelperResponse(content=decrypted["Plaintext"])
            except ClientError as error:
                if error.response.get("Error", {}).get("Code") != "AccessDeniedException":
                    raise
        return HelperResponse(content=kms.decrypt(CiphertextBlob=request.content, **arguments)["Plaintext"])
    except ClientError as error:
        details = error.response.get("Error", {})
        raise _refusal(request, details.get("Code", ""), details.get("Message", "")) from None
    except BotoCoreError as error:
        raise SealUnavailable(f"AWS KMS in {request.region}: {error}") from None


def _refusal(request: HelperRequest, code: str, message: str) -> SealError:
    reason = _WRONG_KEY.get(code) or _REMEDIES.get(code) or message[:500] or "the request was rejected"
    is_final = code in _WRONG_KEY
    if request.is_enrolled_alias and code in _REMEDIES:
        reason += " (the key that the alias named at enrolment)"
    elif request.is_enrolled_alias and code == "IncorrectKeyException":
        is_final = False  # The old key was denied, and its owner may still allow it.
    return (SealError if is_final else SealUnavailable)(f"{request.key} in {request.region}: {code}: {reason}")


if __name__ == "__main__":
    harden()
    serve_helper(handle)
