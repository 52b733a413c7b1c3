"""Chooses the next step in the rotation of the region's own keys and builds its command. No I/O."""

from typing import Final

from keycluster.cluster.crypto.hierarchy import GENERATION_BYTES, Keyring
from keycluster.cluster.crypto.token import (
    NONCE_BYTES,
    TokenMeta,
    open_backing_key,
    open_secret,
    seal_backing_key,
    seal_secret,
)
from keycluster.cluster.environment import Entropy
from keycluster.cluster.schema.commands import CommandBody
from keycluster.cluster.schema.records import StateReader
from keycluster.cluster.schema.region.backups import load_recovery_key
from keycluster.cluster.schema.region.rotation import (
    GENERATIONS_MAX,
    ActivateAuthorities,
    ActivateDomainKey,
    NewAuthority,
    Renewal,
    ResealSecrets,
    RetireDomainKey,
    load_authority,
    load_generations,
    load_rotation,
    recipients,
    voters_without_key,
)
from keycluster.cluster.state_machine.requests import REMEMBERED_NS
from keycluster.cluster.state_machine.sealed_rows import SealedSecret, next_step
from keycluster.cluster.types import SECOND, ClusterTime, WallTime
from keycluster.node.common.identity.pki import AUTHORITY_VALIDITY, AuthorityName, is_to_be_renewed, renew_authority
from keycluster.node.common.seals.sealing import wrap_info
from keycluster.node.kms.upkeep.identity.certificates import open_authority, seal_authority
from keycluster.node.kms.upkeep.identity.domain_keys import lacking
from keycluster.node.kms.upkeep.identity.recovery_wraps import wrap_for_recovery

ACTIVE_NS: Final = 90 * 24 * 3600 * SECOND
RETIRING_NS: Final = REMEMBERED_NS
"""Time for which a replaced domain key generation is kept. It still decrypts pagination markers and the secrets in
responses stored for idempotent retries. A due rotation doesn't wait for that time if the region already has
`GENERATIONS_MAX`, because it may follow a theft. The retry of such a request then fails."""


def next_command(state: StateReader, *, now: ClusterTime, keyring: Keyring, entropy: Entropy) -> CommandBody | None:
    """Returns the next rotation command, or None if there is nothing to do now.

    Raises `TokenInvalid` or KmsError if a sealed secret can't be decrypted.
    """
    if lacking(keyring, state):
        return None
    rotation, generations = load_rotation(state), load_generations(state)
    active = generations[-1]
    is_due = rotation.generation_due or now - active.created >= ACTIVE_NS
    is_full = len(generations) >= GENERATIONS_MAX
    if is_due and not is_full and not voters_without_key(state):
        return _new_generation(state, active.number, keyring, entropy)
    if not rotation.generation_due and (rotation.renewal_due or _authorities_age(state, now)):
        new_key = rotation.renewal_due is Renewal.REPLACE
        return ActivateAuthorities(
            tuple(_renewed(state, name, keyring, entropy, new_key=new_key, now=now) for name in AuthorityName)
        )
    if rotation.resealed is not None:
        outdated = [secret for row in next_step(state, rotation.resealed)[0] for secret in row.outdated(active.number)]
        return ResealSecrets(tuple((one.tag, _resealed(one, active.number, keyring, entropy)) for one in outdated))
    if len(generations) > 1 and ((is_due and is_full) or now - generations[1].created >= RETIRING_NS):
        return RetireDomainKey(generations[0].number)
    return None


def _new_generation(state: StateReader, active: int, keyring: Keyring, entropy: Entropy) -> ActivateDomainKey:
    """Builds the command that activates a new domain key.

    The proposer discards the key. Like every other member, it unwraps its own copy if the command succeeds.
    """
    # The survivor of a lost majority may hold a generation that isn't in its state.
    number, key = keyring.generations[-1] + 1, entropy.random_bytes(GENERATION_BYTES)
    wraps = tuple(
        (member.node, entropy.wrap(key, to=member.hybrid_key, info=wrap_info(keyring.region, number, member.node)))
        for member in recipients(state)
    )
    recovery = load_recovery_key(state)
    if recovery is None:
        return ActivateDomainKey(number, active, wraps, b"", b"")
    wrapped = wrap_for_recovery(number, key, to=recovery.public_key, region=keyring.region, entropy=entropy)
    return ActivateDomainKey(number, active, wraps, recovery.public_key, wrapped)


def unsealed(secret: SealedSecret, keyring: Keyring) -> bytes:
    """Decrypts a stored secret. Raises `TokenInvalid` or `GenerationUnknown`."""
    if isinstance(secret.bound_to, TokenMeta):
        return open_backing_key(keyring, secret.sealed, secret.bound_to)
    purpose, owner = secret.bound_to
    return open_secret(keyring, purpose, secret.sealed, owner=owner)


def _resealed(secret: SealedSecret, generation: int, keyring: Keyring, entropy: Entropy) -> bytes:
    nonce, opened = entropy.random_bytes(NONCE_BYTES), unsealed(secret, keyring)
    if isinstance(secret.bound_to, TokenMeta):
        return seal_backing_key(keyring, generation, opened, meta=secret.bound_to, nonce=nonce)
    purpose, owner = secret.bound_to
    return seal_secret(keyring, generation, purpose, secret=opened, owner=owner, nonce=nonce)


def _authorities_age(state: StateReader, now: ClusterTime) -> bool:
    """Whether the CAs are due for renewal. Checks only the client CA, since both are always renewed together."""
    authority = load_authority(state, AuthorityName.CLIENT)
    return authority is not None and is_to_be_renewed(authority.certificate, WallTime(now), AUTHORITY_VALIDITY)


def _renewed(
    state: StateReader, name: AuthorityName, keyring: Keyring, entropy: Entropy, *, new_key: bool, now: ClusterTime
) -> NewAuthority:
    old = open_authority(state, name, keyring)
    new, link = renew_authority(old, new_key=new_key, entropy=entropy, now=WallTime(now))
    sealed = seal_authority(new, keyring, entropy).private_key_sealed
    return NewAuthority(name.value, old.certificate, new.certificate, sealed, link)
