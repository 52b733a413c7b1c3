"""Requests and responses for listing, disabling and enabling a key's materials.

They exist only in the native API. Fields are named and encoded like those in operations.py.
"""

from typing import Annotated, Final

from keycluster.cluster.wire.constraints import Length, Pattern
from keycluster.cluster.wire.shape import Shape, UnixSeconds

KeyReferenceText = Annotated[str, Length(1, 2_048)]
KeyMaterialIdText = Annotated[str, Length(64, 64), Pattern(r"^[a-f0-9]+$")]

RECENT_USE_DAYS: Final = 7
"""Long enough to include a weekly job."""
ABSENT: Final = "ABSENT"
UNKNOWN: Final = "UNKNOWN"


class DisableKeyMaterialRequest(Shape, frozen=True, kw_only=True):
    """Fails with NotFoundException if the key doesn't have the material, with KMSInvalidStateException if the material
    is current or about to be, and with ConflictException if it needs `accept_recent_use`."""

    key_id: KeyReferenceText
    key_material_id: KeyMaterialIdText
    accept_recent_use: bool | None = None
    """Disables the material even if it was used in the last 7 days, or if its uses weren't tracked for all of them."""


class DisableKeyMaterialResponse(Shape, frozen=True, kw_only=True):
    pass


class EnableKeyMaterialRequest(Shape, frozen=True, kw_only=True):
    key_id: KeyReferenceText
    key_material_id: KeyMaterialIdText


class EnableKeyMaterialResponse(Shape, frozen=True, kw_only=True):
    pass


class ListKeyMaterialsRequest(Shape, frozen=True, kw_only=True):
    key_id: KeyReferenceText


class MaterialUse(Shape, frozen=True, kw_only=True):
    """A successful operation with a material. A later one at another node can take about an hour to replace it."""

    operation: str
    timestamp: UnixSeconds
    cloud_trail_event_id: str


class KeyMaterial(Shape, frozen=True, kw_only=True):
    """The fields of ListKeyRotations' entry, with whether the material is disabled, and its last use."""

    key_material_id: str
    key_material_state: str
    """One of AWS's states, such as CURRENT, NON_CURRENT and PENDING_ROTATION. ABSENT is disabled material that the key
    doesn't have, as after a restore. UNKNOWN is material in a custom key store whose HSMs can't be asked."""
    key_material_description: str | None = None
    import_state: str | None = None
    expiration_model: str | None = None
    valid_to: UnixSeconds | None = None
    rotation_date: UnixSeconds | None = None
    rotation_type: str | None = None
    disabled_date: UnixSeconds | None = None
    """Set if and only if the material is disabled."""
    disabled_by_operator: bool = False
    last_use: MaterialUse | None = None
    needs_acceptance: bool = False
    """Whether DisableKeyMaterial would ask for `accept_recent_use`."""


class ListKeyMaterialsResponse(Shape, frozen=True, kw_only=True):
    key_arn: str
    materials: tuple[KeyMaterial, ...]
    """In the order of their arrival. For a key in a custom key store: the original one, those with a recorded use, the
    disabled ones and the current one."""
    untracked_until: UnixSeconds | None = None
    """Uses before this time may be missing, because of an upgrade, a restore or a take-back. Absent if they were
    tracked for all of the key's life."""
