"""The contents of the recording `theft`. Its thief is locked out, but no key has been rotated since."""

from typing import Final

import msgspec
from cryptography import x509
from cryptography.hazmat.primitives.serialization import load_pem_private_key

from keycluster import KeyClient
from tests.support.certificate_authority import Holder

CONTENTS: Final = "theft.json"
TENANT: Final = "acme"
"""The account with the rate limit. `EXPORT` is its export, which `PUBLIC_KEY` verifies."""
CALLS_PER_SECOND: Final = 2
EXPORT: Final = "export"
PUBLIC_KEY: Final = "region.pem"
ISSUER: Final = "https://login.example.com"
BINDING: Final = "on-call"
PERSON, REVOKED_PERSON, OUTSIDER = "alice", "bob", "eve"
"""The first two are in the binding's group."""


class Contents(msgspec.Struct, frozen=True):
    tokens: dict[str, str]
    """Each person's identity token. It is valid at the recording's time."""
    sessions: dict[str, tuple[str, str]]
    """The access key id and the secret of each person's session from after the lock-out."""
    login: dict[str, str]
    """The ARNs of the trust anchor, the profile and the role."""
    machine: str
    """A certificate and its key, in PEM."""
    revoked_machine: str
    crl_id: str
    key_id: str
    disabled_material: str
    ciphertexts: tuple[bytes, bytes]
    """`MESSAGE` under the disabled material, and under the current one."""
    locked_out: tuple[str, str]
    """The id and the secret of the tenant's access key."""
    open_items: list[str]


async def open_items(client: KeyClient) -> list[str]:
    items = (await client.list_theft_items()).items
    return sorted(f"{item.kind} {item.subject or ''}".strip() for item in items if item.status == "open")


async def log_in(client: KeyClient, login: dict[str, str], pem: str, now: float) -> None:
    holder = Holder(x509.load_pem_x509_certificate(pem.encode()), load_pem_private_key(pem.encode(), None))
    await client.rolesanywhere.create_session(**login, certificate_proof=holder.proof(int(now), **login))
