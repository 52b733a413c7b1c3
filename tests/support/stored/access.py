"""Checks the data stored by `tests/stored/fill_access.py`: managed policies, sessions and multi-Region keys."""

from contextlib import suppress
from typing import Final

import msgspec

from keycluster import Endpoints, KeyClient, errors
from tests.support.stored.features import MESSAGE, AccessKey, client_of
from tests.support.stored.stored_region import ACCESS, StoredRegion

ACCOUNT: Final = "121212121212"
USERS: Final = {
    "member": {"attached", "group"},
    "bounded": {"attached"},
    "traveller": set(),
    "robert": {"key-policy", "grant"},  # It got them as `bob`.
    "bob": set(),
}
"""The ciphertexts that each user may decrypt."""
SESSIONS: Final = {
    "member-token": USERS["member"],
    "robert-token": USERS["robert"],
    "robert-session": {"trusting"},
    "untagged": set(),
    "tagged": {"tagged"},
    "chained": {"tagged"},
    "narrowed": set(),
    "job": {"github"},
}


class ReplicatedKey(msgspec.Struct, frozen=True):
    key_id: str
    ciphertexts: tuple[bytes, ...]  # One from each region, under different rotations.


class Access(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    time: float  # The sessions and the identity token expire about an hour later.
    root: AccessKey
    linked_root: AccessKey
    callers: dict[str, AccessKey]
    ciphertexts: dict[str, bytes]  # Each is under a key of its own, with that name as its alias.
    identity_token: str
    primary: ReplicatedKey
    replica: ReplicatedKey  # Its primary is in the linked region.
    dropped: ReplicatedKey | None = None  # From 0.4.0 on. Its replica was dropped before the rotation for `unshared`.
    unshared: bytes = b""


def access_of(region: StoredRegion) -> Access:
    return msgspec.json.decode((region.folder / ACCESS).read_bytes(), type=Access)


def acting_as(endpoints: Endpoints, key: AccessKey) -> KeyClient:
    return client_of(endpoints, key.access_key_id, key.secret)


async def check_rights(endpoints: Endpoints, access: Access, expected: dict[str, set[str]]) -> None:
    """Checks that each caller decrypts the expected ciphertexts, and no others."""
    found = {caller: set() for caller in expected}
    for caller, decrypted in found.items():
        async with acting_as(endpoints, access.callers[caller]) as client:
            for name, blob in access.ciphertexts.items():
                with suppress(errors.AccessDeniedException):
                    assert (await client.decrypt(ciphertext_blob=blob)).plaintext == MESSAGE
                    decrypted.add(name)
    assert found == expected


async def check_replicated_keys(endpoints: Endpoints, root: AccessKey, access: Access) -> None:
    async with acting_as(endpoints, root) as client:
        for key in (access.primary, access.replica):
            assert (await client.describe_key(key_id=key.key_id)).key_metadata.key_manager == "CUSTOMER"
            for blob in key.ciphertexts:
                assert (await client.decrypt(ciphertext_blob=blob)).plaintext == MESSAGE
        assert not (await client.search_keys(key_manager="AWS")).keys
