"""Removal notes: a node's signed statements of the files that retention has deleted.

    removed/<region>_<node>.jsonl    one line for each removal, written before it

Files are deleted in the order of the minute in their names, so one timestamp identifies all of an account's deleted
files. Release 0.2.0 wrote the same lines without a signature, always for all accounts.
"""

from base64 import b64encode
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from keycluster.node.kms.audit.digests.signing_key import DigestKey

REMOVED: Final = "removed"
FOR_AGE: Final = "keep_days"
FOR_SPACE: Final = "keep_bytes"
FOR_SHORTAGE: Final = "disk"
MINUTE_FORMAT: Final = "%Y%m%dT%H%M"
NOTES_BYTES_MAX: Final = 64 << 20
"""Maximum size of a notes file. It keeps every account's newest note, and this is enough for 80,000 accounts."""
_LABEL: Final = "keycluster/removal/1"
"""Domain separation from digest signatures, whose first line is a time."""


class Removal(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """One line of a node's removal notes."""

    time: str
    """Time of the removal, by the clock of the node that removed the files."""
    reason: str
    """`FOR_AGE`, `FOR_SPACE` if the trail exceeded `keep_bytes`, or `FOR_SHORTAGE` if its disk ran short."""
    files: int
    bytes: int
    first: str
    last: str
    """The minutes in the names of the first and the last file, as `20260921T1004`."""
    region: str = ""
    account: str = ""
    """The account whose files were removed, or empty for all accounts."""
    key: str = ""
    """The fingerprint of the digest key that signed this line."""
    signature: str = ""
    """The signature of `string_to_sign`, in Base64."""


def string_to_sign(removal: Removal) -> bytes:
    """Returns the signed bytes: every field except the signature, one per line."""
    fields = (removal.region, removal.account, removal.first, removal.last, removal.time, removal.reason)
    return "\n".join((_LABEL, *fields, str(removal.files), str(removal.bytes), removal.key)).encode()


def sign_removal(removal: Removal, key: DigestKey) -> Removal:
    named = replace(removal, key=key.fingerprint)
    return replace(named, signature=b64encode(key.sign(string_to_sign(named))).decode())
