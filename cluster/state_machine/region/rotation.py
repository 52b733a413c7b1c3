"""Applies the commands that rotate the domain key and the CAs (docs/operate/maintenance.md).

A new generation is activated, every secret is resealed under it, and then the earlier generations are retired. `apply`
unseals no secret, but it alone decides that none is left under an old generation: it walks all rows itself, and accepts
new secrets only under the active generation.
"""

from typing import Final

from msgspec.structs import replace

from keycluster.cluster.crypto.hierarchy import GENERATION_MAX
from keycluster.cluster.schema.records import ONLY_ROW, Table, delete_rows, store
from keycluster.cluster.schema.region.backups import load_recovery_key
from keycluster.cluster.schema.region.members import MemberState, load_member, member_row
from keycluster.cluster.schema.region.rotation import (
    FORMER_AUTHORITIES_MAX,
    GENERATIONS_MAX,
    WRAPPED_BYTES,
    ActivateAuthorities,
    ActivateDomainKey,
    AuthorityRecord,
    FormerAuthority,
    GenerationRecord,
    GenerationState,
    NoteCertificates,
    Renewal,
    RenewAuthorities,
    ResealSecrets,
    RetireDomainKey,
    RotateDomainKey,
    WrapRecord,
    authority_row,
    change_rotation,
    generation_row,
    load_authority,
    load_generations,
    load_rotation,
    recipients,
    voters_without_key,
    wrap_row,
)
from keycluster.cluster.state_machine.region.members import CERTIFICATE_BYTES_MAX, check_may_replace_authorities
from keycluster.cluster.state_machine.sealed_rows import BEGINNING, next_step
from keycluster.cluster.state_machine.transition import Handlers, Transition
from keycluster.cluster.wire import admin
from keycluster.cluster.wire.errors import ConflictException, NotFoundException, ValidationException

OUTDATED: Final = "The region has changed since the command was made"


def rotate_domain_key(transition: Transition, body: RotateDomainKey) -> admin.RotateDomainKeyResponse:
    change_rotation(transition.state, generation_due=True)
    return admin.RotateDomainKeyResponse()


def renew_authorities(transition: Transition, body: RenewAuthorities) -> admin.RenewAuthoritiesResponse:
    if body.new_keys:
        check_may_replace_authorities(transition)
    asked = Renewal.REPLACE if body.new_keys else Renewal.EXTEND
    change_rotation(transition.state, renewal_due=max(asked, load_rotation(transition.state).renewal_due))
    return admin.RenewAuthoritiesResponse()


def activate_domain_key(transition: Transition, body: ActivateDomainKey) -> None:
    """Activates a new generation, provided that it is wrapped to exactly the current members and recovery key."""
    state, number = transition.state, body.generation
    generations, recovery = load_generations(state), load_recovery_key(state)
    if (
        body.replaces != transition.region.generation
        or [node for node, _ in body.wraps] != [member.node for member in recipients(state)]
        or body.recovery_key != (b"" if recovery is None else recovery.public_key)
        or voters_without_key(state)
        or len(generations) >= GENERATIONS_MAX
    ):
        raise ConflictException(OUTDATED)
    wraps = [wrapped for _, wrapped in body.wraps] + ([] if recovery is None else [body.recovery_wrap])
    if not body.replaces < number <= GENERATION_MAX or any(len(wrapped) != WRAPPED_BYTES for wrapped in wraps):
        raise ValidationException("The command's domain key is malformed")
    for generation in (
        replace(generations[-1], state=GenerationState.RETIRING),
        GenerationRecord(number, transition.now, GenerationState.ACTIVE),
    ):
        store(state, Table.GENERATIONS, generation_row(generation.number), generation)
    for node, wrapped in body.wraps:
        store(state, Table.WRAPS, wrap_row(number, node), WrapRecord(number, node, wrapped))
    if recovery is not None:
        recovery = replace(recovery, wraps=(*recovery.wraps, (number, body.recovery_wrap)))
        store(state, Table.RECOVERY_KEY, ONLY_ROW, recovery)
    store(state, Table.REGION, ONLY_ROW, replace(transition.region, generation=number))
    change_rotation(state, generation_due=False, resealed=BEGINNING)


def reseal_secrets(transition: Transition, body: ResealSecrets) -> None:
    """Replaces stored secrets with the command's copies, which are sealed under the active domain key.

    It stops at the first row for which the command lacks a copy: rows may have been added or deleted since the proposer
    read them.
    """
    state, offered = transition.state, dict(body.secrets)
    place = load_rotation(state).resealed
    if place is None:
        return
    rows, is_finished = next_step(state, place)
    for row in rows:
        outdated = row.outdated(transition.region.generation)
        if any(secret.tag not in offered for secret in outdated):
            is_finished = False
            break
        new = {secret.sealed: offered[secret.tag] for secret in outdated}
        for before, after in new.items():
            if len(after) != len(before):  # This also preserves the row's size, which counts towards a quota.
                raise ValidationException("The command's secret is malformed")
            transition.check_generation(after)
        if new:
            store(state, row.table, row.key, row.with_secrets(new))
        place = int(row.table), row.key
    change_rotation(state, resealed=None if is_finished else place)


def retire_domain_key(transition: Transition, body: RetireDomainKey) -> None:
    state, number = transition.state, body.generation
    is_unused = number != transition.region.generation and load_rotation(state).resealed is None
    if not is_unused or number != load_generations(state)[0].number:
        raise ConflictException(OUTDATED)
    state.delete(Table.GENERATIONS, generation_row(number))
    delete_rows(state, Table.WRAPS, prefix=generation_row(number))
    recovery = load_recovery_key(state)
    if recovery is not None:
        wraps = tuple(wrap for wrap in recovery.wraps if wrap[0] != number)
        store(state, Table.RECOVERY_KEY, ONLY_ROW, replace(recovery, wraps=wraps))
    change_rotation(state, erased_at=transition.index)


def activate_authorities(transition: Transition, body: ActivateAuthorities) -> None:
    """Installs renewed CAs. Rejected while a new domain key is due: a removed node must not be able to unseal them."""
    state, rotation = transition.state, load_rotation(transition.state)
    if rotation.generation_due or not body.authorities:
        raise ConflictException(OUTDATED)
    for new in body.authorities:
        _check_certificates(new.certificate, new.link)
        transition.check_sealed(new.private_key_sealed, "private key")
        old = load_authority(state, new.name)
        if old is None or old.certificate != new.replaces or (rotation.renewal_due is Renewal.REPLACE and not new.link):
            raise ConflictException(OUTDATED)
        former = (FormerAuthority(old.certificate, new.link, transition.now), *old.former) if new.link else old.former
        record = AuthorityRecord(new.name, new.certificate, new.private_key_sealed, former[:FORMER_AUTHORITIES_MAX])
        store(state, Table.AUTHORITIES, authority_row(new.name), record)
    delete_rows(state, Table.JOIN_TOKENS)  # They pin the old CA certificate.
    change_rotation(state, renewal_due=Renewal.NONE)


def note_certificates(transition: Transition, body: NoteCertificates) -> None:
    _check_certificates(*body.certificates)
    member = load_member(transition.state, body.node)
    if member is None or member.state is MemberState.REMOVED:
        raise NotFoundException(f"There is no node {body.node}")
    store(transition.state, Table.MEMBERS, member_row(body.node), replace(member, certificates=body.certificates))


def _check_certificates(*certificates: bytes) -> None:
    if any(len(certificate) > CERTIFICATE_BYTES_MAX for certificate in certificates):
        raise ValidationException("The command's certificate is malformed")


HANDLERS: Final[Handlers] = {
    RotateDomainKey: rotate_domain_key,
    ActivateDomainKey: activate_domain_key,
    RetireDomainKey: retire_domain_key,
    RenewAuthorities: renew_authorities,
    ActivateAuthorities: activate_authorities,
    ResealSecrets: reseal_secrets,
    NoteCertificates: note_certificates,
}
