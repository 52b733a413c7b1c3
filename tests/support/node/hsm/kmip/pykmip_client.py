"""Calls an HSM node with PyKMIP's client."""

from kmip.core import enums
from kmip.pie.client import ProxyKmipClient
from kmip.pie.exceptions import KmipOperationFailure

from tests.support.node.hsm.kmip.kmip_cluster import Files

Algorithm, Mask, State = enums.CryptographicAlgorithm, enums.CryptographicUsageMask, enums.State


def client(files: Files, port: int, version: enums.KMIPVersion = enums.KMIPVersion.KMIP_1_2) -> ProxyKmipClient:
    return ProxyKmipClient(
        hostname="127.0.0.1",
        port=port,
        cert=files.certificate,
        key=files.key,
        ca=files.ca,
        ssl_version="PROTOCOL_TLSv1_2",
        kmip_version=version,
    )


def values(described: list[object]) -> dict[str, object]:
    return {each.attribute_name.value: each.attribute_value.value for each in described}  # type: ignore[attr-defined]


def create(files: Files, port: int) -> str:
    with client(files, port) as kmip:
        return str(kmip.create(Algorithm.AES, 256))


def get(files: Files, port: int, uid: str) -> str:
    """Gets the object. Returns the failure reason, or an empty string on success."""
    with client(files, port) as kmip:
        try:
            kmip.get(uid)
        except KmipOperationFailure as refusal:
            return refusal.reason.name
    return ""
