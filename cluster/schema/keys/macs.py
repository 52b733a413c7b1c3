"""The operations for HMACs."""

from typing import Final

from keycluster.cluster.schema.declaration import key_use
from keycluster.cluster.schema.operation import KeyStates, kms_operation
from keycluster.cluster.wire.errors import KeyUnavailableException

DECLARATIONS: Final = (
    key_use(
        kms_operation(
            "GenerateMac", "Returns the HMAC of up to 4,096 bytes.", KeyStates.ENABLED, KeyUnavailableException
        ),
        recorded=("key_id", "mac_algorithm"),
        resources=("key_id",),
    ),
    key_use(
        kms_operation(
            "VerifyMac",
            "Verifies an HMAC. Raises KMSInvalidMacException if it is invalid.",
            KeyStates.ENABLED,
            KeyUnavailableException,
        ),
        recorded=("key_id", "mac_algorithm"),
        resources=("key_id",),
    ),
)
