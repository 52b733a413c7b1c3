"""Applies the grant commands, and cleans up the grants of deleted keys.

Each grant is one row, plus the index rows by which it is found (`schema/keys/grants.py`). When a key is deleted, its
grants immediately stop having any effect, because every request fails on the missing key. Their rows are deleted in
small batches, one per Tick, because a key may have 50,000 grants.

Error messages are AWS's, where those are known.
"""

import dataclasses
import re
from itertools import islice
from typing import Final

from msgspec.structs import replace

from keycluster.cluster import features
from keycluster.cluster.authorisation.authorise import without_suspension
from keycluster.cluster.authorisation.denials import denial, owner_suspended, unseen
from keycluster.cluster.authorisation.grants import allowing_grants, given_by, principal_named
from keycluster.cluster.authorisation.request_context import values_of_constraint
from keycluster.cluster.authorisation.resolve import key_arn, parse_reference
from keycluster.cluster.authorisation.sharing import owns_key
from keycluster.cluster.invariant import InvariantBroken
from keycluster.cluster.key_specs import SYMMETRIC_DEFAULT
from keycluster.cluster.policies import AccessRequest, Decision, Principal
from keycluster.cluster.schema.iam.credentials import load_access_key
from keycluster.cluster.schema.iam.identities import SESSION_KEY_PREFIX, UNIQUE_ID_PATTERN
from keycluster.cluster.schema.iam.people import PERSON_PREFIX, person_behind
from keycluster.cluster.schema.iam.services import linked_role_arn, name_in
from keycluster.cluster.schema.iam.sessions import sources_of
from keycluster.cluster.schema.keys.grant_tokens import RANDOM_BYTES, NamedGrant, make_grant_token
from keycluster.cluster.schema.keys.grants import (
    CONTEXT_CHARACTERS_MAX,
    CONTEXT_PAIRS_MAX,
    CREATE_GRANT,
    FORMS_MAX,
    GONE,
    GRANT_ID_BYTES,
    GRANTS_MAX,
    ORIGIN_MAX,
    RETIRE_GRANT,
    UNKNOWN_ORIGIN,
    UNKNOWN_SESSIONS,
    CreateGrant,
    GrantConstraints,
    GranteeRecord,
    GrantPrincipal,
    GrantRecord,
    KeyGrantsRecord,
    RetireGrant,
    RevokeGrant,
    form_of,
    grant_id_in,
    grant_row,
    grantee_grant_row,
    grantee_row,
    grants_of,
    key_grants_row,
    load_grant,
    load_grantee,
    load_key_grants,
    named_grant_id,
    operation_names,
    operation_set,
    operations_of,
    retirable_row,
    service_identity,
    with_form,
)
from keycluster.cluster.schema.keys.records import KeyRecord, load_key
from keycluster.cluster.schema.limits import check_length, constraint_broken
from keycluster.cluster.schema.records import EMPTY_ROW, StateReader, Table, encode_record, store
from keycluster.cluster.state_machine.quotas import BLOCK_BYTES, count_bytes, in_blocks
from keycluster.cluster.state_machine.transition import Handlers, Transition
from keycluster.cluster.types import KeyId
from keycluster.cluster.wire import operations
from keycluster.cluster.wire.errors import (
    DRY_RUN_SUCCEEDED,
    AccessDeniedException,
    DryRunOperationException,
    InvalidGrantIdException,
    LimitExceededException,
    NotFoundException,
    ValidationException,
)

GONE_PER_TICK: Final = 128  # Deleting this many grants takes a few milliseconds.
SIMILAR_GRANTS_MAX: Final = 16
"""The most grants of one grantee, operations and constraint that are searched for an id derived from a former ARN."""
PARENTS_MAX: Final = 32
"""The most grants of the caller that are searched for a parent that came from no withdrawn access key."""
INDEX_BYTES: Final = BLOCK_BYTES
"""The bytes charged to the account's quota for one grant's index rows."""
SOURCE_ARN_CHARACTERS_MAX: Final = 512  # This limit and the next two are AWS's.
SERVICE_CHARACTERS_MAX: Final = 128
NAME_CHARACTERS_MAX: Final = 256
GRANT_ID_PATTERN: Final = re.compile(r"[0-9a-f]{64}", re.ASCII)


def create_grant(transition: Transition, body: CreateGrant) -> operations.CreateGrantResponse:
    """Creates a grant. With a name the call is idempotent: identical parameters identify the same grant."""
    check_new_grant(body)
    key = transition.key(body.key)
    _check_operations(key, body)
    parent = _parent(transition, key)
    new = _new_grant(transition, key, body)
    if parent is not None and transition.version >= features.REPEATED_GRANT_ORIGINS.since:
        parent = _lasting_parent(transition, body, parent, new.grant_id)
    known = load_grant(transition.state, key.key_id, new.grant_id)
    if known is None:
        _add(transition, replace(new, origin=_origin(transition, parent)))
    elif transition.version >= features.REPEATED_GRANT_ORIGINS.since:
        _adopt(transition, known, _origin(transition, parent))
    _end_dry_run(body)
    token = make_grant_token(NamedGrant(key.account, key.key_id, new.grant_id), body.drawn[:RANDOM_BYTES])
    return operations.CreateGrantResponse(grant_token=token, grant_id=new.grant_id.hex())


def _parent(transition: Transition, key: KeyRecord) -> GrantRecord | None:
    """Returns the grant that allowed the command, if any. Raises AccessDeniedException if it is being revoked."""
    parent = load_grant(transition.state, key.key_id, bytes.fromhex(transition.grant)) if transition.grant else None
    if parent is not None and _is_being_revoked(transition, parent):
        raise AccessDeniedException(f"Grant {transition.grant} allows this call, but an operator is revoking it")
    return parent


def _lasting_parent(transition: Transition, body: CreateGrant, parent: GrantRecord, child: bytes) -> GrantRecord:
    """If several grants allow the command, prefers one that came from no withdrawn access key.

    After an access key is replaced, the caller's older grants allow it too, and so may the repeated grant itself.
    """

    def lasts(grant: GrantRecord) -> bool:
        return not (grant.grant_id == child or _is_being_revoked(transition, grant) or _is_orphaned(transition, grant))

    if lasts(parent):
        return parent
    state, key_id, principal = transition.state, parent.key_id, transition.subject.principal
    ids = islice(allowing_grants(state, key_id, principal, given_by(body), per_form=PARENTS_MAX), PARENTS_MAX)
    others = (load_grant(state, key_id, bytes.fromhex(one)) for one in ids)
    return next((one for one in others if one is not None and lasts(one)), parent)


def _is_orphaned(transition: Transition, grant: GrantRecord) -> bool:
    """Whether the grant came from a long-term access key that is now deactivated or deleted."""
    others = SESSION_KEY_PREFIX, PERSON_PREFIX, UNKNOWN_ORIGIN, UNKNOWN_SESSIONS
    ids = (one for one in grant.origin if not one.startswith(others))
    return any((key := load_access_key(transition.state, one)) is None or not key.active for one in ids)


def _holders(transition: Transition, origin: tuple[str, ...]) -> set[tuple[str, str]]:
    """Returns the account and the user or role of each of these access keys that still exists."""
    keys = (load_access_key(transition.state, one) for one in origin)
    return {(key.account, key.identity) for key in keys if key is not None}


def _is_being_revoked(transition: Transition, grant: GrantRecord) -> bool:
    return any(key in grant.origin and grant.created <= revoked for key, revoked in transition.region.revoked_origins)


def _adopt(transition: Transition, grant: GrantRecord, origin: tuple[str, ...]) -> None:
    """Gives a repeated grant the caller's origin, so that it outlasts the revocation of a replaced access key's grants.

    The caller could have created it now. One who may do so only through a leaked key's grant inherits that origin.
    Another principal's grant stays theirs until its access key is withdrawn: that key may yet turn out to be stolen.
    """
    if origin == grant.origin:
        return
    if not (_is_orphaned(transition, grant) or _holders(transition, grant.origin) <= _holders(transition, origin)):
        return
    adopted = replace(grant, origin=origin)
    # The grant keeps its date, so an earlier revocation of the caller's grants would end its delegation for good.
    if origin and not _is_being_revoked(transition, adopted):
        drop_grant(transition, grant)
        _add(transition, adopted)


def _origin(transition: Transition, parent: GrantRecord | None) -> tuple[str, ...]:
    """Returns `GrantRecord.origin` for the caller's new grant."""
    if transition.version < features.GRANT_ORIGINS.since or transition.access_key is None:
        return ()
    # A session's other sources are roles and issuers.
    sources = (
        one for one in sources_of(transition.access_key) if not UNIQUE_ID_PATTERN.fullmatch(one) and "/" not in one
    )
    person = filter(None, [person_behind(transition.access_key)])
    inherited = () if parent is None else parent.origin or (UNKNOWN_ORIGIN,)
    session = transition.access_key.origin
    expired = (UNKNOWN_SESSIONS,) if session is not None and session.lacks_sessions else ()
    origin = tuple(dict.fromkeys((transition.caller.access_key_id, *sources, *person, *expired, *inherited)))
    if len(origin) <= ORIGIN_MAX:
        return origin
    # A service may renew its grant through the previous one for years, each time from a new session.
    long_term_first = sorted(origin, key=lambda one: one.startswith(SESSION_KEY_PREFIX))
    unknown = UNKNOWN_SESSIONS if long_term_first[ORIGIN_MAX - 1].startswith(SESSION_KEY_PREFIX) else UNKNOWN_ORIGIN
    return tuple(dict.fromkeys((unknown, *long_term_first)))[:ORIGIN_MAX]


def revoke_grant(transition: Transition, body: RevokeGrant) -> operations.RevokeGrantResponse:
    """Deletes a grant, if the caller has `kms:RevokeGrant` on the key."""
    grant_id = parse_grant_id(body.grant_id)
    key = transition.key(body.key)
    grant = load_grant(transition.state, key.key_id, grant_id)
    if grant is None:
        raise NotFoundException(f"Grant ID {body.grant_id} not found")
    drop_grant(transition, grant)
    _end_dry_run(body)
    return operations.RevokeGrantResponse()


def retire_grant(transition: Transition, body: RetireGrant) -> operations.RetireGrantResponse:
    """Deletes a grant on behalf of a principal that the grant names, or of the account that issued it."""
    grant_id = parse_grant_id(body.grant_id)
    named = parse_reference(body.key, transition.caller, transition.region, aliases=False)
    key_id = KeyId(named.name)
    is_there = owns_key(transition.state, named.account, key_id)
    grant = load_grant(transition.state, key_id, grant_id) if is_there else None
    if grant is None:
        # Clients take NotFoundException to mean "already retired". Other accounts must not learn which grants exist.
        if transition.version >= features.RETIRE_GRANT_NOT_FOUND.since and named.account == transition.caller.account:
            arn = key_arn(transition.region, named.account, key_id)
            raise NotFoundException(
                f"Grant ID {body.grant_id} not found" if is_there else f"Key '{arn}' does not exist"
            )
        raise unseen(transition.caller.principal, "kms:RetireGrant")
    key = load_key(transition.state, key_id)
    if key is None:
        raise InvariantBroken(f"account {named.account} lists key {key_id}, which has no row")
    _authorise_retiring(transition, key, grant)
    drop_grant(transition, grant)
    _end_dry_run(body)
    return operations.RetireGrantResponse()


def _authorise_retiring(transition: Transition, key: KeyRecord, grant: GrantRecord) -> None:
    """Raises AccessDeniedException unless the caller may retire the grant.

    The key's account, the issuing account and a retiring account can delegate this permission through identity
    policies. Key policies are not evaluated.
    """
    account, subject, constraint = transition.caller.account, transition.subject, grant.constraints
    equals = constraint.context if constraint.exact else None
    values = values_of_constraint(equals, None if constraint.exact else constraint.context or None)
    sees_key = transition.version >= features.RETIRE_GRANT_CONDITIONS.since
    retiring = "" if grant.retiring is None else grant.retiring.identity
    arn = key_arn(transition.region, grant.account, grant.key_id)
    context = transition.key_context(key, values) if sees_key else transition.context(values)

    def judge(request: AccessRequest) -> tuple[AccessRequest, Decision]:
        # Account rules A3 and A9 need the key's real account. With the caller's, it could delete a suspended account's
        # grant, and would be told of the guardrail.
        if (barred := subject.suspension_denial(request) or subject.guardrail_denial(request)) is not None:
            return request, barred
        if account in (grant.issuer, retiring):
            request = dataclasses.replace(request, account=account)
        named = grant.grant_id.hex() if _names(grant, subject.principal) else ""
        return request, subject.under(None).decide(request, None, lambda: named)

    request, decision = judge(subject.request("kms:RetireGrant", arn, grant.account, context))
    if not decision.allowed:
        # Account rule A9. A grant names every other account's caller that may retire it, or that caller's account.
        if (if_active := without_suspension(subject, request, decision)) is not None and judge(if_active)[1].allowed:
            raise owner_suspended(request, decision)
        raise denial(request, decision)
    transition.changed = request.resource
    transition.clearances += 1


def _names(grant: GrantRecord, principal: Principal) -> bool:
    """Whether the grant itself lets the principal retire it."""
    itself = principal.itself[1:]
    is_retiring = grant.retiring is not None and grant.retiring.identity in itself
    return is_retiring or (grant.operations & RETIRE_GRANT != 0 and grant.grantee.identity in itself)


# Validation.


def check_new_grant(body: CreateGrant) -> None:
    """Validates the request's fields without reading any state, as AWS does before it looks up the key."""
    if (body.grantee_principal is None) is (body.grantee_service_principal is None):
        raise ValidationException("You must specify either GranteePrincipal or GranteeServicePrincipal, but not both.")
    is_retired_by = (body.retiring_principal is not None) + (body.retiring_service_principal is not None)
    if is_retired_by > 1:
        raise ValidationException("You cannot specify both RetiringPrincipal and RetiringServicePrincipal.")
    if body.grantee_service_principal is not None and not (is_retired_by and body.source_arn):
        raise ValidationException(
            "A grant with a GranteeServicePrincipal needs a SourceArn constraint, and a RetiringPrincipal or "
            "RetiringServicePrincipal."
        )
    _check_context(body)
    try:
        wanted = operation_set(body.operations)
    except ValueError:
        raise ValidationException("The command's operations are malformed") from None
    if not wanted:
        raise constraint_broken("[]", "operations", "Member must have length greater than or equal to 1")
    if wanted == CREATE_GRANT:
        raise ValidationException("Grants must not contain only the CreateGrant operation.")
    check_length(body.name or "", "name", most=NAME_CHARACTERS_MAX)
    check_length(body.source_arn or "", "constraints.sourceArn", most=SOURCE_ARN_CHARACTERS_MAX)
    for service in (body.grantee_service_principal, body.retiring_service_principal):
        check_length(service or "", "servicePrincipal", most=SERVICE_CHARACTERS_MAX)
    if len(body.drawn) != GRANT_ID_BYTES:
        raise ValidationException("The command's random bytes are malformed")


def _check_context(body: CreateGrant) -> None:
    if body.encryption_context_equals is not None and body.encryption_context_subset is not None:
        raise ValidationException("More than one constraint supplied")
    pairs = body.encryption_context_equals or body.encryption_context_subset or ()
    if len(pairs) > CONTEXT_PAIRS_MAX:
        raise ValidationException(f"A grant constraint has at most {CONTEXT_PAIRS_MAX} encryption context pairs.")
    if sum(len(name) + len(value) for name, value in pairs) > CONTEXT_CHARACTERS_MAX:
        raise ValidationException(
            f"The encryption context in a grant constraint has at most {CONTEXT_CHARACTERS_MAX} characters."
        )
    if list(pairs) != sorted(dict(pairs).items()):
        raise ValidationException("The command's encryption context is malformed")


def _check_operations(key: KeyRecord, body: CreateGrant) -> None:
    """Raises ValidationException for operations or constraints that this kind of key doesn't support."""
    beyond = operation_names(operation_set(body.operations) & ~operations_of(key.spec, key.usage))
    if beyond:
        raise ValidationException(
            f"{', '.join(beyond)}: not supported by a key with KeySpec {key.spec} and KeyUsage {key.usage}"
        )
    has_context = body.encryption_context_equals is not None or body.encryption_context_subset is not None
    if has_context and key.spec != SYMMETRIC_DEFAULT:
        raise ValidationException(f"Encryption context constraints are not supported by a key with KeySpec {key.spec}")


def parse_grant_id(text: str) -> bytes:
    """Decodes a hexadecimal grant id. Raises InvalidGrantIdException if it is malformed."""
    if GRANT_ID_PATTERN.fullmatch(text) is None:
        raise InvalidGrantIdException(f"The specified GrantId is not valid: {text}")
    return bytes.fromhex(text)


def _end_dry_run(body: CreateGrant | RetireGrant | RevokeGrant) -> None:
    """Ends a dry run by raising, which rolls back the handler's writes. Call it last, after all checks have passed."""
    if body.dry_run:
        raise DryRunOperationException(DRY_RUN_SUCCEEDED)


# Rows.


def _new_grant(transition: Transition, key: KeyRecord, body: CreateGrant) -> GrantRecord:
    drawn = GrantRecord(
        key_id=key.key_id,
        account=key.account,
        grant_id=body.drawn,
        grantee=_grantee(transition, key, body),
        operations=operation_set(body.operations),
        created=transition.now,
        issuer=transition.caller.account,
        name=body.name or "",
        constraints=GrantConstraints(
            context=body.encryption_context_equals or body.encryption_context_subset or (),
            exact=body.encryption_context_equals is not None,
            source_arn=body.source_arn or "",
        ),
        retiring=_principal(transition, body.retiring_principal, body.retiring_service_principal)
        if body.retiring_principal or body.retiring_service_principal
        else None,
    )
    return replace(drawn, grant_id=_named_id(transition, drawn)) if drawn.name else drawn


def _named_id(transition: Transition, grant: GrantRecord) -> bytes:
    """Leaves the principals' ARNs out of a named grant's id, so that it is found again after a rename."""
    with_arns = named_grant_id(grant)
    if (
        transition.version < features.STABLE_GRANT_IDS.since
        or load_grant(transition.state, grant.key_id, with_arns) is not None
    ):
        return with_arns
    wanted, similar = _id_without_arns(grant), grantee_grant_row(grant)[:-GRANT_ID_BYTES]
    for row, _ in transition.state.scan(Table.GRANTEE_GRANTS, prefix=similar, limit=SIMILAR_GRANTS_MAX):
        older = load_grant(transition.state, grant.key_id, grant_id_in(row))
        if older is not None and _id_without_arns(older) == wanted:
            return older.grant_id
    return wanted


def _id_without_arns(grant: GrantRecord) -> bytes:
    retiring = grant.retiring and _without_arn(grant.retiring)
    return named_grant_id(replace(grant, grantee=_without_arn(grant.grantee), retiring=retiring))


def _without_arn(principal: GrantPrincipal) -> GrantPrincipal:
    return principal if principal.is_service else replace(principal, name="")


def _grantee(transition: Transition, key: KeyRecord, body: CreateGrant) -> GrantPrincipal:
    service = body.grantee_service_principal
    if service is None:
        return _principal(transition, body.grantee_principal, None)
    role = linked_role_arn(transition.region.partition, key.account, name_in(service))
    return GrantPrincipal(service, service_identity(key.account, service) if body.source_arn == role else "")


def _principal(transition: Transition, arn: str | None, service: str | None) -> GrantPrincipal:
    if arn is None:
        return GrantPrincipal(service or "", "")
    return principal_named(transition.state, arn, transition.region.partition)


def _add(transition: Transition, grant: GrantRecord) -> None:
    state, key_id, row = transition.state, grant.key_id, encode_record(grant)
    had = load_key_grants(state, key_id)
    if had.grants >= GRANTS_MAX:
        raise LimitExceededException(f"The key has {GRANTS_MAX:,} grants, as many as a key can have")
    size = in_blocks(row) + INDEX_BYTES
    store(state, Table.KEY_GRANTS, key_grants_row(key_id), KeyGrantsRecord(had.grants + 1, had.bytes_used + size))
    count_bytes(state, grant.account, size)
    state.put(Table.GRANTS, grant_row(key_id, grant.grant_id), row)
    if grant.grantee.identity:
        state.put(Table.GRANTEE_GRANTS, grantee_grant_row(grant), EMPTY_ROW)
    if grant.retiring is not None and grant.retiring.identity:
        state.put(Table.RETIRABLE_GRANTS, retirable_row(grant.retiring.identity, key_id, grant.grant_id), EMPTY_ROW)
    if grant.counts:
        _count_form(transition, grant, 1)


def drop_grant(transition: Transition, grant: GrantRecord) -> None:
    state, key_id = transition.state, grant.key_id
    had, size = load_key_grants(state, key_id), in_blocks(encode_record(grant)) + INDEX_BYTES
    if had.grants > 1:
        has = KeyGrantsRecord(had.grants - 1, had.bytes_used - size)
        store(state, Table.KEY_GRANTS, key_grants_row(key_id), has)
    else:
        state.delete(Table.KEY_GRANTS, key_grants_row(key_id))
    count_bytes(state, grant.account, -size)
    _delete_rows(transition, grant)


def _delete_rows(transition: Transition, grant: GrantRecord) -> None:
    state, key_id = transition.state, grant.key_id
    state.delete(Table.GRANTS, grant_row(key_id, grant.grant_id))
    state.delete(Table.GRANTEE_GRANTS, grantee_grant_row(grant))
    if grant.retiring is not None:
        state.delete(Table.RETIRABLE_GRANTS, retirable_row(grant.retiring.identity, key_id, grant.grant_id))
    if grant.counts:
        _count_form(transition, grant, -1)


def _count_form(transition: Transition, grant: GrantRecord, change: int) -> None:
    state, identity = transition.state, grant.grantee.identity
    had = load_grantee(state, grant.key_id, identity)
    forms = with_form(() if had is None else had.forms, form_of(grant), change)
    if change > 0 and len(forms) > FORMS_MAX:
        raise LimitExceededException(
            f"The principal's grants on this key have {FORMS_MAX} combinations of operations and of names in "
            "constraints, as many as they can have"
        )
    if forms:
        store(state, Table.GRANTEES, grantee_row(grant.key_id, identity), GranteeRecord(grant.account, forms))
    else:
        state.delete(Table.GRANTEES, grantee_row(grant.key_id, identity))


def leave_grants(transition: Transition, key: KeyRecord) -> None:
    """Marks a deleted key's grants for cleanup by `drop_left_grants`, and releases their share of the quota."""
    left = load_key_grants(transition.state, key.key_id)
    if left.grants:
        transition.state.delete(Table.KEY_GRANTS, key_grants_row(key.key_id))
        store(transition.state, Table.KEY_GRANTS, key_grants_row(key.key_id, is_gone=True), left)
        count_bytes(transition.state, key.account, -left.bytes_used)


def has_left_grants(state: StateReader) -> bool:
    """Whether a deleted key still has grants, which `drop_left_grants` would delete."""
    return bool(state.scan(Table.KEY_GRANTS, prefix=GONE, limit=1))


def drop_left_grants(transition: Transition, most: int = GONE_PER_TICK) -> None:
    """Deletes up to `most` grants of one deleted key."""
    for row, _ in transition.state.scan(Table.KEY_GRANTS, prefix=GONE, limit=1):
        key_id = KeyId(row[len(GONE) :].decode())
        grants = grants_of(transition.state, key_id, limit=most)
        for grant in grants:
            _delete_rows(transition, grant)
        if len(grants) < most:
            transition.state.delete(Table.KEY_GRANTS, row)


HANDLERS: Final[Handlers] = {CreateGrant: create_grant, RetireGrant: retire_grant, RevokeGrant: revoke_grant}
