"""Stores each key's last use, for GetKeyLastUsage. Nodes report uses periodically (`node/kms/audit/use_reports.py`).

From version 3 on, the same rows hold the last use of each user's access key, for GetAccessKeyLastUsed. Such a row has
the access key id in place of a key id. From version 4 on, they also hold each role's, under its unique id, and from
version 8 on, nodes also report the uses of operators' permanent keys, and of each key's materials, under the key id
and the `KeyMaterialId` (`material_use_row`).

These rows don't count towards any quota, because merely using a key must not consume the account's quota.
"""

from typing import Final

from msgspec.structs import replace

from keycluster.cluster import features
from keycluster.cluster.cluster_time import STANDSTILL_NS_MAX
from keycluster.cluster.schema.commands import TIME_MAX
from keycluster.cluster.schema.iam.identities import USER_KEY_PREFIX, IdentityKind
from keycluster.cluster.schema.keys.last_use import (
    MATERIAL_MARK,
    KeyUseRecord,
    NoteKeyUses,
    load_key_use,
    material_use_row,
)
from keycluster.cluster.schema.keys.records import key_row, load_key
from keycluster.cluster.schema.records import Table, store
from keycluster.cluster.state_machine.keys.disabled_material import materials_max
from keycluster.cluster.state_machine.transition import Handlers, Transition, check_field
from keycluster.cluster.types import KeyId
from keycluster.cluster.wire.material_ids import is_material_id

USES_PER_COMMAND_MAX: Final = 64
"""Limits one command to a few milliseconds, because callers' writes wait behind it in the log."""
OPERATION_CHARS_MAX: Final = 64
ID_BYTES: Final = 16


def note_key_uses(transition: Transition, body: NoteKeyUses) -> None:
    """Stores the newest use of each key. Uses of deleted keys are ignored."""
    check_field(1 <= len(body.uses) <= USES_PER_COMMAND_MAX, "number of uses")
    state = transition.state
    for key_id, use in body.uses:
        check_field(0 < use.time <= TIME_MAX, "time")
        check_field(1 <= len(use.operation) <= OPERATION_CHARS_MAX, "operation")
        check_field(len(use.event) == ID_BYTES and len(use.request) in (0, ID_BYTES), "ids")
        known = load_key_use(state, key_id)
        # A key's row may be large, so it is read only for the key's first use.
        is_news = _may_have_row(transition, key_id) if known is None else known.time < use.time
        if is_news:
            # A use that fast clocks dated would hide all later ones.
            is_ahead = transition.clock.is_correctable and use.time > transition.now + STANDSTILL_NS_MAX
            store(state, Table.KEY_USES, key_row(key_id), replace(use, time=transition.now) if is_ahead else use)


def note_take_back(transition: Transition, key_id: KeyId) -> None:
    """Notes that the key has gained materials whose earlier uses are unknown (`untracked_until`)."""
    if transition.version >= features.DISABLED_MATERIAL.since:
        marker = KeyUseRecord(transition.now, "TakeBackKey", bytes(ID_BYTES))
        store(transition.state, Table.KEY_USES, material_use_row(key_id), marker)


def _may_have_row(transition: Transition, used: KeyId) -> bool:
    """Whether the key, role or access key exists. A material's key must also have room for its row."""
    state = transition.state
    key_id, is_material, material_id = used.partition(MATERIAL_MARK)
    if not is_material or transition.version < features.DISABLED_MATERIAL.since:
        return state.get(_table_of(used, transition.version), key_row(used)) is not None
    check_field(is_material_id(material_id), "key material id")
    key = load_key(state, KeyId(key_id))
    if key is None:
        return False
    limit = materials_max(key)  # A tenant's HSMs could name a new material in every response.
    return len(state.scan(Table.KEY_USES, prefix=material_use_row(key.key_id), limit=limit)) < limit


def _table_of(used: str, version: int) -> Table:
    if version >= features.ACCESS_KEY_LAST_USE.since and used.startswith(USER_KEY_PREFIX):
        return Table.ACCESS_KEYS
    if version >= features.ROLE_LAST_USE.since and used.startswith(IdentityKind.ROLE.value):
        return Table.IDENTITIES
    return Table.KEYS


HANDLERS: Final[Handlers] = {NoteKeyUses: note_key_uses}
