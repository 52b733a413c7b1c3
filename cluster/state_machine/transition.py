"""The context in which a command's handler works: the transaction, the region, the time and the caller."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final

from msgspec import Struct
from msgspec.structs import replace

from keycluster.cluster import features
from keycluster.cluster.authorisation.authorise import (
    authorise_on,
    authorise_on_key,
    further_actions,
    is_root_by_default,
)
from keycluster.cluster.authorisation.grants import allowing_grant, given_by, grantee_in, use
from keycluster.cluster.authorisation.guardrail import guardrail_of
from keycluster.cluster.authorisation.policy import policy_of
from keycluster.cluster.authorisation.principals import Subject, subject_of
from keycluster.cluster.authorisation.request_context import (
    NO_VALUES,
    Sender,
    Values,
    context_of,
    session_begin,
    values_of_command,
    values_of_key,
)
from keycluster.cluster.authorisation.resolve import alias_arn, key_arn, resolve
from keycluster.cluster.crypto.token import (
    BACKING_KEY_ID_BYTES,
    TokenInvalid,
    generation_of,
    is_token_length,
)
from keycluster.cluster.invariant import InvariantBroken
from keycluster.cluster.key_specs import KEY_SPECS, PUBLIC_KEY_BYTES_MAX, SYMMETRIC_DEFAULT
from keycluster.cluster.policies import Context
from keycluster.cluster.policies.budget import Budget
from keycluster.cluster.schema.command_parts import Body, NewBackingKey
from keycluster.cluster.schema.commands import Caller
from keycluster.cluster.schema.iam.credentials import AccessKeyRecord
from keycluster.cluster.schema.iam.people import person_behind
from keycluster.cluster.schema.keys.grants import CreateGrant
from keycluster.cluster.schema.keys.last_use import material_use_row
from keycluster.cluster.schema.keys.records import (
    BackingKey,
    DueKind,
    KeyRecord,
    KeyState,
    RotationType,
    due_row,
    key_row,
    shared_key_row,
)
from keycluster.cluster.schema.keys.states import check_key
from keycluster.cluster.schema.keys.waiting_periods import WaitingPeriod, destruction_dates, period_row
from keycluster.cluster.schema.multi_region.records import region_key_row, rotates_itself
from keycluster.cluster.schema.operation import Operation
from keycluster.cluster.schema.records import EMPTY_ROW, StateWriter, Table, delete_rows, encode_record, store
from keycluster.cluster.schema.region.archive import load_archive, unarchived_row
from keycluster.cluster.schema.region.clock import ClockRecord
from keycluster.cluster.schema.region.records import RegionRecord
from keycluster.cluster.state_machine import row_charges
from keycluster.cluster.state_machine.keys.material import put_material
from keycluster.cluster.state_machine.multi_region.settle import settle, upgraded
from keycluster.cluster.state_machine.quotas import count_key, in_blocks
from keycluster.cluster.state_machine.sealed_rows import generation_claimed
from keycluster.cluster.types import FIRST_GENERATION, ClusterTime, KeyId, LogIndex
from keycluster.cluster.wire.errors import KMSInternalException, ValidationException

SEALED_BYTES_MAX: Final = 1_024
DOMAIN_KEY_CHANGED: Final = "The domain key has changed since the request was made: try again"
PROPOSER_BEHIND: Final = "The node that was asked had not heard of the latest changes yet: try again"


@dataclass(slots=True)
class Transition:
    """The context for applying one command. Handlers write rows through it, and raise KmsError to reject it."""

    state: StateWriter
    region: RegionRecord
    index: LogIndex  # The command's index in the log.
    clock: ClockRecord
    caller: Caller
    access_key: AccessKeyRecord | None  # The caller's access key. None for internal commands and identity tokens.
    operation: Operation | None = None  # The requested operation, if policies must allow it.
    clearances: int = 0  # The number of permission checks that the handler has made.
    changed: str = ""  # The ARN of the affected key, for the journal.
    grant: str = ""  # The id of the grant that allowed the command, if no policy did.
    body: Body | None = None  # The command's body, which supplies condition values.
    known_subject: Subject | None = None  # Caches `subject`.
    authorised: list[str] = field(default_factory=list)  # The resources that were authorised, for the journal.
    unique_ids: dict[str, str] = field(default_factory=dict)  # Of the users, roles and groups named, for the journal.
    concerned: set[str] = field(default_factory=set)
    """The accounts that an operator's write concerns. Each gets a copy of its audit record."""

    @property
    def caller_name(self) -> str:
        """Names the caller for people: an operator who has signed on, an access key, or a node."""
        if self.access_key is None:
            return f"node {self.caller.source}"
        return self.access_key.access_key_id if self.access_key.login is None else self.access_key.login.name

    @property
    def creator_id(self) -> str:
        """Identifies the caller in a new account's row. An operator's session is soon gone, so its person does."""
        is_login = self.access_key is not None and self.access_key.login is not None
        return person_behind(self.access_key) if is_login else self.caller.access_key_id

    def __post_init__(self) -> None:
        if self.version >= features.ROW_CHARGES.since:
            self.state = row_charges.ChargedState(self.state, self.region, enforce=not self.caller.is_region)

    @property
    def budget(self) -> Budget:
        """The limits on the work that policies may cause."""
        return Budget(self.version)

    @property
    def version(self) -> int:
        """The region's version. It determines the format of rows and errors, even if this release knows newer ones."""
        return self.region.version

    @property
    def now(self) -> ClusterTime:
        return self.clock.time

    def arn(self, key: KeyRecord) -> str:
        return key_arn(self.region, key.account, key.key_id)

    @property
    def subject(self) -> Subject:
        """The caller's principal and identity policies."""
        if self.known_subject is None:
            access_key, partition = self.access_key, self.region.partition
            found = None if access_key is None else subject_of(self.state, partition, access_key, self.budget)
            if found is None:
                raise InvariantBroken(f"{self.caller.principal} was authenticated, and nobody knows its rights")
            self.known_subject = found.under(guardrail_of(self.state, self.region))
        return self.known_subject

    def key_context(self, key: KeyRecord, further: Values = NO_VALUES) -> Context:
        """Returns the condition values for a decision on a stored key: the request's, the key's and `further`."""
        return self.context({**values_of_key(key), **further})

    def context(self, of_key: Values = NO_VALUES) -> Context:
        """Returns the request's condition values, including `of_key`. For a stored key, use `key_context`."""
        sender = Sender(self.region.region, self.now, self.caller, session_begin(self.access_key), self.state)
        return context_of(lambda: sender, of_request=values_of_command(self.body), of_key=of_key)

    def authorise(self, key: KeyRecord | None) -> None:
        """Raises AccessDeniedException unless the caller may perform the operation on `key` (on `*` if None)."""
        action = self.action
        if key is None:
            self.authorise_on("*", action)
            for further in further_actions(self.body, self.version):
                self.authorise_on("*", further)
            return
        self.authorised.append(self.arn(key))
        if self.region.has_guardrail or not is_root_by_default(self.caller, key):
            policy = policy_of(key, self.region.partition, self.budget)
            context = self.key_context(key)
            wanted = given_by(self.body) if isinstance(self.body, CreateGrant) else use(action)
            grantees = partial(grantee_in, self.state)
            grant = partial(allowing_grant, grantees, key.key_id, self.subject.principal, wanted)
            arn = self.arn(key)
            self.grant = authorise_on_key(
                self.subject, action, key, arn=arn, policy=policy, context=context, grant=grant
            ).grant
        self.clearances += 1

    def authorise_on(self, resource: str, action: str, values: Values = NO_VALUES) -> None:
        """Raises AccessDeniedException unless the caller may perform `action` on its account's IAM resource or alias.

        `values` are further condition values, such as the resource's tags.
        """
        self.authorised.append(resource)
        authorise_on(self.subject, action, resource, self.context(values))
        self.clearances += 1

    def authorise_alias(self, alias: str) -> None:
        """Authorises the operation on an alias, which needs its own permission in addition to that on its key."""
        self.authorise_on(alias_arn(self.region, self.caller.account, alias), self.action)

    def key(self, reference: str) -> KeyRecord:
        """Returns the key that `reference` names.

        Raises KmsError unless the caller may perform the operation on it, and the key's state allows the operation.
        """
        operation = self._asked
        key = resolve(self.state, reference, self.caller, self.region, action=operation.action, aliases=False)
        self.authorise(key)
        self.changed = self.arn(key)
        check_key(operation, key, self.changed, self.state, version=self.version)
        return key

    @property
    def action(self) -> str:
        """The action that policies must allow."""
        return self._asked.action

    @property
    def _asked(self) -> Operation:
        if self.operation is None:
            raise InvariantBroken("a command of the region's own asks for a caller's rights")
        return self.operation

    def put_key(self, key: KeyRecord, *, replacing: KeyRecord | None, may_exceed_quota: bool = False) -> None:
        """Writes the key's row, and updates its rows in the indexes if they differ from those of `replacing`.

        A multi-Region key is also queued for the regions that need to know of the write. A write that
        `may_exceed_quota`, such as a revocation, still counts towards the quota.
        """
        key = self._awaiting_archive(key)
        if key.multi_region is not None:
            key = settle(self.state, upgraded(key, self.region), replacing, self.now, self.index)
        old = set() if replacing is None else _index_rows(replacing)
        new = _index_rows(key)
        for table, row in sorted(old - new):
            self.state.delete(table, row)
        for table, row in sorted(new - old):
            self.state.put(table, row, EMPTY_ROW)
        self.track_periods(key.key_id, destruction_dates(replacing), destruction_dates(key))
        row, before = encode_record(key), 0 if replacing is None else in_blocks(encode_record(replacing))
        self.state.put(Table.KEYS, key_row(key.key_id), row)
        self.changed = self.arn(key)
        self._count(key, keys=int(replacing is None), growth=in_blocks(row) - before, is_exempt=may_exceed_quota)

    def _awaiting_archive(self, key: KeyRecord) -> KeyRecord:
        """Marks the held material that this command adds, if the region has an archive."""
        for material in key.materials if key.held else ():
            if material.held and material.token and material.index == self.index and load_archive(self.state):
                key = put_material(key, replace(material, awaits_archive=True))
        return key

    def change_key(self, key: KeyRecord, **fields: Any) -> None:
        """Writes the key's row with `fields` changed."""
        self.put_key(replace(key, **fields), replacing=key)

    def delete_key(self, key: KeyRecord) -> None:
        """Deletes the key's row, which holds all its key tokens, its index rows, and the records of its last uses."""
        for table, row in sorted(_index_rows(key)):
            self.state.delete(table, row)
        self.track_periods(key.key_id, destruction_dates(key), set())
        delete_rows(self.state, Table.KEY_USES, prefix=material_use_row(key.key_id))
        self.state.delete(Table.KEYS, key_row(key.key_id))
        self.state.delete(Table.KEY_USES, key_row(key.key_id))
        self.changed = self.arn(key)
        self._count(key, keys=-1, growth=-in_blocks(encode_record(key)))

    def track_periods(self, key_id: KeyId, old: set[ClusterTime], new: set[ClusterTime]) -> None:
        """Starts a waiting period for each new destruction date, and ends those of the dates that are gone."""
        if not self.clock.is_correctable:
            return
        for date in sorted(old - new):
            self.state.delete(Table.WAITING_PERIODS, period_row(key_id, date))
        if self.region.held_before:  # A replayed date comes from the lost region's clocks, so its period is unknown.
            return
        for date in sorted(new - old):
            store(self.state, Table.WAITING_PERIODS, period_row(key_id, date), WaitingPeriod.starting(self.clock, date))

    def _count(self, key: KeyRecord, *, keys: int, growth: int, is_exempt: bool = False) -> None:
        enforce = not (is_exempt or self.caller.is_region)
        count_key(self.state, self.region, key, keys=keys, growth=growth, enforce=enforce)

    def accept(self, backing: NewBackingKey, rotation: RotationType, spec: str = SYMMETRIC_DEFAULT) -> BackingKey:
        """Validates a backing key that the proposer generated, and returns its record.

        Raises ValidationException if it is malformed. Raises KMSInternalException, which is retryable, if its token is
        not sealed under the active generation: a retry generates a new token.
        """
        check_backing_key(backing, spec)
        if generation_of(backing.token) != self.region.generation:
            raise KMSInternalException(DOMAIN_KEY_CHANGED)
        return BackingKey(backing.id, backing.token, self.now, rotation, self.index)

    def check_sealed(self, sealed: bytes, what: str, *, bytes_max: int = SEALED_BYTES_MAX) -> None:
        """Validates the format of a secret that the proposer sealed. `apply` can't check that it decrypts.

        Raises ValidationException, or KMSInternalException if it is sealed under an old domain key.
        """
        try:
            generation = generation_of(sealed) if len(sealed) <= bytes_max else 0
        except TokenInvalid:
            generation = 0
        if generation == 0:
            raise ValidationException(f"The command's {what} is malformed")
        if generation != self.region.generation:
            raise KMSInternalException(DOMAIN_KEY_CHANGED)

    def check_generation(self, sealed: bytes) -> None:
        """Raises KMSInternalException unless a secret is sealed under the active generation.

        Unlike `check_sealed`, this checks nothing until the region has rotated its domain key.
        """
        has_rotated = self.version >= features.DOMAIN_KEY_ROTATION.since and self.region.generation > FIRST_GENERATION
        if has_rotated and generation_claimed(sealed) != self.region.generation:
            raise KMSInternalException(DOMAIN_KEY_CHANGED)

    def add_backing_key(self, key: KeyRecord, backing: NewBackingKey, rotation: RotationType) -> KeyRecord:
        if key.backing_key(backing.id) is not None:
            raise KMSInternalException("The new backing key's id is taken: try again")
        return replace(key, backing_keys=(*key.backing_keys, self.accept(backing, rotation)), current_id=b"")


Handlers = Mapping[type[Body], Callable[[Transition, Any], Struct | None]]
"""The functions that apply commands. Each writes rows and returns the operation's response, or raises KmsError."""


def check_field(is_valid: object, name: str) -> None:
    """Rejects a command whose proposer generated a malformed field."""
    if not is_valid:
        raise ValidationException(f"The command's {name} is malformed")


def check_backing_key(backing: NewBackingKey, spec: str) -> None:
    """Validates the format of a new backing key. Raises ValidationException.

    `apply` has no access to the domain key, so it can't check that the token decrypts.
    """
    if len(backing.id) != BACKING_KEY_ID_BYTES or not is_token_length(len(backing.token), spec):
        raise ValidationException("The command's backing key is malformed")
    try:
        generation_of(backing.token)
    except TokenInvalid:
        raise ValidationException("The command's backing key is malformed") from None


def check_public_key(public_key: bytes, spec: str) -> None:
    """Raises ValidationException unless a public key of valid size is present for key pairs, and only for those."""
    if bool(public_key) != KEY_SPECS[spec].is_pair or len(public_key) > PUBLIC_KEY_BYTES_MAX:
        raise ValidationException("The command's public key is malformed")


def _index_rows(key: KeyRecord) -> set[tuple[Table, bytes]]:
    """Returns the key's rows in the maintenance schedule, and one for each account that its policy may give access.

    Only enabled keys are rotated. A rotation that fell due in the meantime happens when the key is enabled again.
    """
    rows = {(Table.SHARED_KEYS, shared_key_row(account, key.key_id)) for account in key.shared_with}
    if key.deletion_at is not None:
        rows.add((Table.DUE, due_row(DueKind.DELETION, key.deletion_at, key.key_id)))
    if key.rotation_next is not None and key.state is KeyState.ENABLED and rotates_itself(key):
        rows.add((Table.DUE, due_row(DueKind.ROTATION, key.rotation_next, key.key_id)))
    for material in key.backing_keys:
        if material.awaits_archive:
            rows.add((Table.UNARCHIVED, unarchived_row(material.index, key.key_id)))
    if key.multi_region is not None:
        rows.update(
            (Table.RELATED_KEYS, region_key_row(region, key.key_id)) for region in key.multi_region.known_regions
        )
    if key.imported is not None:
        if expiries := [one.valid_to for one in key.materials if one.valid_to is not None]:
            rows.add((Table.DUE, due_row(DueKind.EXPIRY, min(expiries), key.key_id)))
        if key.imported.secrets:
            first = min(secret.valid_to for secret in key.imported.secrets)
            rows.add((Table.DUE, due_row(DueKind.IMPORT_TOKEN, first, key.key_id)))
    return rows
