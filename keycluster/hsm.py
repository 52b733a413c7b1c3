"""The public interface for applications that use their keys in an HSM cluster (docs/hsm/applications.md).

    from keycluster.hsm import HsmClient, read_credentials

Only `sign_digest`, `sign_request` and `wrap_key` need `cryptography`, which is slow to import. They load on first use.
"""

from keycluster.client.hsm.client import HsmClient, HsmUnavailable
from keycluster.client.hsm.credentials import CredentialsError, HsmCredentials, MemberAddress, read_credentials
from keycluster.cluster.wire.hsm import HsmCode, HsmRefusal, Spread
from keycluster.cluster.wire.hsm_applications import Attributes, ContentType, ObjectInfo, Objects, UseKey
from keycluster.cluster.wire.hsm_mechanisms import Hash, ImportKey, KeyType, Mechanism, Operation, Usage
from keycluster.cluster.wire.pkcs11 import CKM
lazy from keycluster.client.hsm.signing import sign_digest, sign_request
lazy from keycluster.client.hsm.wrapping import wrap_key

__all__ = [
    "CKM",
    "Attributes",
    "ContentType",
    "CredentialsError",
    "Hash",
    "HsmClient",
    "HsmCode",
    "HsmCredentials",
    "HsmRefusal",
    "HsmUnavailable",
    "ImportKey",
    "KeyType",
    "Mechanism",
    "MemberAddress",
    "ObjectInfo",
    "Objects",
    "Operation",
    "Spread",
    "Usage",
    "UseKey",
    "read_credentials",
    "sign_digest",
    "sign_request",
    "wrap_key",
]
