"""Puts the content of a seed file into a `dev` region.

No API accepts a key id, key material or a user's secret from its caller. So keys and users are written into the log of
a new region before its first start. Everything else is set through the API, and again if the file has changed.

A multi-Region key is written only into the first region, which replicates it to the others.
"""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Final

import trio

from keycluster import KeyClient, Tag, errors
from keycluster.cli.common.output import CommandFailed
from keycluster.cli.dev.seed_file import RoleEntry, Seed, SeedKey
from keycluster.client.key_material import import_material
from keycluster.cluster.crypto.hierarchy import Keyring
from keycluster.cluster.crypto.key_pairs import PrivateKey
from keycluster.cluster.crypto.token import TokenMeta
from keycluster.cluster.environment import Entropy
from keycluster.cluster.schema.command_parts import NO_BACKING_KEY, NewBackingKey
from keycluster.cluster.schema.commands import CommandBody
from keycluster.cluster.schema.iam.access_keys import CreateUserAccessKey
from keycluster.cluster.schema.iam.identities import IdentityKind
from keycluster.cluster.schema.iam.users import CreateUser
from keycluster.cluster.schema.keys.lifecycle import CreateKey
from keycluster.cluster.schema.keys.records import AWS_KMS
from keycluster.cluster.schema.keys.rotation import RotateKeyOnDemand
from keycluster.cluster.schema.multi_region.records import LINEAGE_BYTES
from keycluster.cluster.types import AccountId, KeyId
from keycluster.node.kms.upkeep.identity.access_keys import AccessKeySecret, generate_unique_id, seal_credential
from keycluster.node.kms.upkeep.identity.backing_keys import key_token

POLICY_NAME: Final = "seed"
"""The name of a seeded user's or role's inline policy."""
REPLICA_S_MAX: Final = 60.0
POLL_S: Final = 0.05


def check_fixed(seed: Seed, fixed: Mapping[str, str], *, region: str) -> None:
    """Raises CommandFailed unless an existing region was created with each of the seed's keys and users."""
    for name, fingerprint in seed.fingerprints().items():
        if fixed.get(name) != fingerprint:
            raise CommandFailed(
                f"{seed.path}: {name} {'differs from the one' if name in fixed else 'is not'} in region {region}",
                hint="keys and users can be seeded only into a new region: leave out --dir, or name a new directory",
            )


def first_commands(
    seed: Seed | None, account: AccountId, entropy: Entropy, keyring: Keyring, *, is_first_region: bool
) -> list[CommandBody]:
    """Returns the commands that create the seed's keys and users in a new region."""
    if seed is None:
        return []
    keys = (key for key in seed.keys if is_first_region or not key.is_multi_region)
    commands = [command for key in keys for command in _create_key(key, keyring, account, entropy)]
    for user in seed.users:
        access_key = AccessKeySecret(user.access_key_id, user.secret_access_key)
        commands += [
            CreateUser(user.name, "/", generate_unique_id(IdentityKind.USER, entropy)),
            CreateUserAccessKey(user.name, seal_credential(access_key, keyring=keyring, entropy=entropy)),
        ]
    return commands


def _create_key(key: SeedKey, keyring: Keyring, account: AccountId, entropy: Entropy) -> list[CommandBody]:
    """A key with imported material gets it later, through the API."""
    key_id, spec = KeyId(key.entry.id), key.spec.name

    def backing(material: bytes) -> NewBackingKey:
        backing_id = key.backing_key_id(material)
        meta = TokenMeta(
            account=account, key_id=key_id, backing_key_id=backing_id, spec=spec, usage=key.usage, origin=AWS_KMS
        )
        return NewBackingKey(backing_id, key_token(material, meta, keyring, keyring.newest, entropy))

    first, *later = [NO_BACKING_KEY] if key.is_imported else map(backing, (*key.earlier_materials, key.material))
    create = CreateKey(
        key_id=key_id,
        backing=first,
        description="",
        policy=None,
        tags=(),
        key_spec=spec,
        key_usage=key.usage,
        public_key=PrivateKey(key.spec, key.material).public_der() if key.spec.is_pair and not key.is_imported else b"",
        is_imported=key.is_imported,
        lineage=entropy.random_bytes(LINEAGE_BYTES) if key.is_multi_region else b"",
    )
    return [create, *(RotateKeyOnDemand(key_id, rotated_to) for rotated_to in later)]


async def replicate_seed(seed: Seed, primary: KeyClient, client: KeyClient, *, region: str) -> None:
    """Gives `client`'s region a usable replica of each multi-Region key. Idempotent. Raises CommandFailed."""
    for key_id in (key.entry.id for key in seed.keys if key.is_multi_region):
        with _naming(seed, f"key {key_id} in {region}"), trio.move_on_after(REPLICA_S_MAX) as timeout:
            if not await _has_replica(client, key_id):
                with suppress(errors.AlreadyExistsException):  # An earlier start was interrupted.
                    await primary.replicate_key(key_id=key_id, replica_region=region)
            while not await _has_replica(client, key_id):
                await trio.sleep(POLL_S)
        if timeout.cancelled_caught:
            raise CommandFailed(f"{seed.path}: key {key_id} hasn't reached {region} within {REPLICA_S_MAX:.0f} s")


async def _has_replica(client: KeyClient, key_id: str) -> bool:
    try:
        return (await client.describe_key(key_id=key_id)).key_metadata.key_state != "Creating"
    except errors.NotFoundException:
        return False


async def apply_seed(seed: Seed, client: KeyClient) -> None:
    """Sets the seed's roles, policies, aliases, descriptions, tags and key states. Idempotent. Raises CommandFailed."""
    for role in seed.roles:
        with _naming(seed, f"role {role.name[:100]}"):
            await _put_role(role, client)
    for user in seed.users:
        if user.policy is not None:
            with _naming(seed, f"user {user.name}"):
                await client.iam.put_user_policy(
                    user_name=user.name, policy_name=POLICY_NAME, policy_document=user.policy
                )
    for key in seed.keys:
        with _naming(seed, f"key {key.entry.id}"):
            await _configure_key(key, client)


@contextmanager
def _naming(seed: Seed, entry: str) -> Iterator[None]:
    try:
        yield
    except (errors.KmsError, errors.KeyClientError) as error:
        raise CommandFailed(f"{seed.path}: {entry}: {error}") from None


async def _put_role(role: RoleEntry, client: KeyClient) -> None:
    try:
        await client.iam.create_role(role_name=role.name, assume_role_policy_document=role.trust_policy)
    except errors.EntityAlreadyExistsException:
        await client.iam.update_assume_role_policy(role_name=role.name, policy_document=role.trust_policy)
    if role.policy is not None:
        await client.iam.put_role_policy(role_name=role.name, policy_name=POLICY_NAME, policy_document=role.policy)


async def _configure_key(seeded: SeedKey, client: KeyClient) -> None:
    key = seeded.entry
    if seeded.is_imported and seeded.material:
        await import_material(client, key.id, seeded.material, valid_to=None, wrapping_key_spec="RSA_2048")
    for alias in key.aliases:
        try:
            await client.create_alias(alias_name=alias, target_key_id=key.id)
        except errors.AlreadyExistsException:
            await client.update_alias(alias_name=alias, target_key_id=key.id)
    if key.description:
        await client.update_key_description(key_id=key.id, description=key.description)
    if key.tags:
        tags = [Tag(tag_key=name, tag_value=value) for name, value in key.tags.items()]
        await client.tag_resource(key_id=key.id, tags=tags)
    if seeded.material:
        await (client.enable_key if key.enabled else client.disable_key)(key_id=key.id)
    if seeded.rotates:
        await client.enable_key_rotation(key_id=key.id)
    if key.policy is not None:  # Last, because it may take away permissions that the calls above need.
        await client.put_key_policy(key_id=key.id, policy=key.policy)
