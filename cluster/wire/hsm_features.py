"""Names the features that depend on which version of the HSM link protocol a cluster's members speak.

Other code tests for one of these names, never for a version number. Record kinds and key types aren't listed here: each
`FactKind` and `KeyType` gives its own minimum version in `link_version`. KMS regions have a separate list of features,
in `cluster/features.py`.
"""

from typing import Final, NamedTuple


class LinkFeature(NamedTuple):
    since: int
    """The first link version that has the feature."""
    summary: str


INTRODUCTIONS: Final = LinkFeature(2, "A member sends its own record to another before it polls for records.")
KMIP_REVOCATIONS: Final = LinkFeature(2, "Members reject KMIP client certificates that have been revoked.")
APPLICATION_KEYS: Final = LinkFeature(2, "Crypto users have their own keys and certificates.")
BACKUPS: Final = LinkFeature(2, "The officer can back up the cluster, encrypted to a recovery key.")
QUORUM_APPROVAL: Final = LinkFeature(2, "The officer's commands can require the approval of a quorum.")

HMAC_KEYS: Final = LinkFeature(3, "Crypto users can have HMAC keys, which have their own masking key.")
MORE_KEY_TYPES: Final = LinkFeature(3, "Records can have the key types `secp256k1` and `hmac`.")
ALLOWED_MECHANISMS: Final = LinkFeature(3, "An application key can be restricted to a list of PKCS #11 mechanisms.")
KEY_COPIES: Final = LinkFeature(3, "A crypto user can copy its key, with the same or tighter restrictions.")
DATA_OBJECTS: Final = LinkFeature(3, "A crypto user can store data, and public keys without their private keys.")
SHARE_NAMES: Final = LinkFeature(3, "A share records the label and id under which its recipient sees the key.")
USER_OPTIONS: Final = LinkFeature(3, "The officer can turn options on and off for each crypto user.")
EXTRACTABLE_KEY_PAIRS: Final = LinkFeature(3, "A KMIP client's certificate can make its new key pairs extractable.")
ROTATION: Final = LinkFeature(3, "The officer can replace the tenant's CA and the masking keys.")

AUTOMATIC_BACKUPS: Final = LinkFeature(4, "Members store backups themselves, and count the keys that no backup has.")
HELD_MATERIAL: Final = LinkFeature(4, "A key's new material after a rotation encrypts only once a backup has it.")
RESTRICTION_RECORDS: Final = LinkFeature(4, "A restriction has its own record, which a later grant must lift.")
SUSPENSION: Final = LinkFeature(4, "A member that was removed while it was unreachable keeps its keys for the officer.")

DEVICE_KEYS: Final = LinkFeature(5, "A key in the tenant's devices can encrypt key stores' ciphertexts a second time.")

HELD_AFTER_RESTORE: Final = LinkFeature(6, "A key's new material after a restore encrypts only once a backup has it.")
BACKUP_GATE: Final = LinkFeature(6, "No permanent key is created while automatic backups work at no member.")
