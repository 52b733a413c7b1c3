"""The copies of a key that backups have, and the request that brings it back."""

from dataclasses import dataclass, field

from keycluster.cluster.crypto.hierarchy import Keyring
from keycluster.cluster.crypto.token import open_backing_key
from keycluster.cluster.schema.iam.services import key_manager
from keycluster.cluster.schema.keys.last_use import KeyUseRecord
from keycluster.cluster.schema.keys.records import BackingKey, KeyRecord
from keycluster.cluster.state_machine.sealed_rows import token_meta
from keycluster.cluster.types import ClusterTime
from keycluster.cluster.wire import admin
from keycluster.cluster.wire.material_ids import material_digest


@dataclass(frozen=True, slots=True)
class KeyCopy:
    """A key as one state has it."""

    key: KeyRecord
    last_use: KeyUseRecord | None
    time: ClusterTime
    source: str
    keyring: Keyring = field(repr=False)

    def opened(self, material: BackingKey, disabled: set[bytes]) -> admin.LostMaterial:
        """Raises `TokenInvalid` or `GenerationUnknown`."""
        return admin.LostMaterial(
            backing_key_id=material.id,
            plaintext=open_backing_key(self.keyring, material.token, token_meta(self.key, material.id)),
            created=material.created,
            rotation=material.rotation.name,
            is_disabled=material_digest(self.key.key_id, material.id) in disabled or None,
        )


@dataclass(slots=True)
class LostKey:
    """A key that the running region lacks, or of which it lacks materials."""

    exists: bool
    copies: list[KeyCopy] = field(default_factory=list)
    lacking: set[bytes] = field(default_factory=set)

    @property
    def newest(self) -> KeyCopy:
        return max(self.copies, key=lambda copy: copy.time)

    def refusal(self, *, has_default_policy: bool) -> str | None:
        """Returns the reason why it can't be taken back, with the remedy."""
        key = self.newest.key
        if key.custom_key_store_id:
            return "its material is only in HSMs: restore an HSM backup and a second region, and re-encrypt there"
        if key.multi_region is not None:
            return (
                "it is a multi-Region key: replicate it from a region that has it, after `keycluster key promote` "
                "there. If none has it, restore a second region, and re-encrypt there"
            )
        if key.imported is not None and self.exists:
            return "its material was imported, and may have been deleted on purpose: repeat `keycluster key import`"
        if key.imported is not None:
            return (
                "its material was imported: import it into a new key. Symmetric ciphertexts need the old key, so for "
                "those restore a second region, and re-encrypt there"
            )
        return None if self.exists or has_default_policy else self._policy_refusal()

    def _policy_refusal(self) -> str | None:
        if key_manager(self.newest.key) == "AWS":
            return "it was a service's managed key, whose policy lets nobody enable it: add --default-policy"
        # Dates can't decide this: a drill's timeline may end last, with the policy from before a revocation.
        last = {copy.source: (copy.key.policy, copy.key.tags) for copy in self.copies}
        if len({*last.values()}) > 1:
            return f"its policy or tags differ between {' and '.join(last)}: name one, or add --default-policy"
        return None

    def request(self, *, has_default_policy: bool) -> admin.TakeBackKeyRequest:
        """Decrypts the materials of all copies: each side of a fork may have rotated the key.

        That includes material that still waited for the archive, since the entry that released it may be the lost one.
        """
        key, use = self.newest.key, self.newest.last_use
        disabled = {one.id for copy in self.copies for one in copy.key.disabled_materials}
        materials = {one.id: copy.opened(one, disabled) for copy in self.copies for one in copy.key.backing_keys}
        has_policy = not has_default_policy and not self.exists
        return admin.TakeBackKeyRequest(
            key_id=key.key_id,
            account=key.account,
            key_spec=key.spec,
            key_usage=key.usage,
            created=key.created,
            materials=tuple(sorted(materials.values(), key=lambda one: one.created)),
            current=key.current.id,
            only_materials=self.exists,
            public_key=key.public_key or None,
            description=key.description,
            policy=key.policy if has_policy else None,
            principal_ids=dict(key.policy_names) if has_policy else None,
            tags=dict(key.tags),
            rotation_period_in_days=key.rotation_period_days,
            last_use=None
            if use is None
            else admin.LostKeyUse(time=use.time, operation=use.operation, event_id=use.event),
        )
