"""Reads the file of `dev --seed-file`: keys with fixed ids and material, users and roles (docs/start/testing.md)."""

import hashlib
import json
import re
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Final, override

import msgspec
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.asymmetric.types import PrivateKeyTypes
from cryptography.hazmat.primitives.serialization import load_pem_private_key
from msgspec import Struct

from keycluster.cli.common.output import CommandFailed
from keycluster.cli.common.text_files import read_text_file
from keycluster.cli.dev.local_kms import LocalKmsKey, parse_local_kms
from keycluster.cluster.key_formats import CURVES, pkcs8
from keycluster.cluster.key_specs import KEY_SPECS, SYMMETRIC_DEFAULT, KeySpec
from keycluster.cluster.schema.iam.identities import (
    ACCESS_KEY_ID_PATTERN,
    NAME_CHARACTERS_MAX,
    NAME_PATTERN,
    USER_KEY_PREFIX,
)
from keycluster.cluster.schema.limits import ON_DEMAND_ROTATIONS_MAX, check_kind, check_new_alias_name
from keycluster.cluster.types import AccountId
from keycluster.cluster.wire.errors import KmsError
from keycluster.cluster.wire.key_ids import UUID_PATTERN, is_key_id, is_multi_region
from keycluster.host.toml_text import parse_toml
from keycluster.node.common.settings.toml_file import ConfigError, convert_table, refuse_unknown_names
from keycluster.node.kms.serving import private_key_check
from keycluster.node.kms.upkeep.identity.access_keys import AccessKeySecret, InvalidAccessKey, check_access_key

ENTRIES_MAX: Final = 1_000
"""The limit for keys, for users and for roles."""
_LOCAL_KMS_SECTION: Final = re.compile(r"^(Keys|Aliases) *:", re.MULTILINE)


class KeyEntry(Struct, forbid_unknown_fields=True, kw_only=True):
    id: str
    spec: str = SYMMETRIC_DEFAULT
    usage: str | None = None
    material: str | None = None
    aliases: tuple[str, ...] = ()
    description: str = ""
    tags: dict[str, str] = {}
    policy: str | None = None
    enabled: bool = True

    @override
    def __repr__(self) -> str:
        return f"KeyEntry({self.id})"


class UserEntry(Struct, forbid_unknown_fields=True, kw_only=True):
    name: str
    access_key_id: str
    secret_access_key: str
    policy: str | None = None

    @override
    def __repr__(self) -> str:
        return f"UserEntry({self.name})"


class RoleEntry(Struct, forbid_unknown_fields=True, kw_only=True):
    name: str
    trust_policy: str
    policy: str | None = None


class _File(Struct, forbid_unknown_fields=True, kw_only=True):
    keys: tuple[KeyEntry, ...] = ()
    users: tuple[UserEntry, ...] = ()
    roles: tuple[RoleEntry, ...] = ()


@dataclass(frozen=True, slots=True)
class SeedKey:
    """A key's entry with its validated spec, usage and material."""

    entry: KeyEntry
    spec: KeySpec
    usage: str
    material: bytes = field(repr=False)
    """Empty if the key is to wait for imported material."""
    earlier_materials: tuple[bytes, ...] = field(default=(), repr=False)
    """The materials from which the key has been rotated, oldest first."""
    is_imported: bool = False
    rotates: bool = False

    @property
    def is_multi_region(self) -> bool:
        return is_multi_region(self.entry.id)

    def backing_key_id(self, material: bytes) -> bytes:
        """Identifies the key and one of its materials. Ciphertexts contain it."""
        return _hash("backing key id", self.entry.id, self.spec.name, self.usage, material.hex())[:16]

    @property
    def fixed(self) -> str:
        """Identifies the parts of the key that can be set only in a new region."""
        ids = [self.backing_key_id(material).hex() for material in (*self.earlier_materials, self.material)]
        return " ".join([*ids, "imported"] if self.is_imported else ids)


@dataclass(frozen=True, slots=True)
class Seed:
    """A validated seed file. Policies, descriptions and tags are left for the region to check."""

    path: Path
    digest: str
    """A hash of the file's text."""
    keys: tuple[SeedKey, ...]
    users: tuple[UserEntry, ...]
    roles: tuple[RoleEntry, ...]
    warnings: tuple[str, ...] = ()

    def fingerprints(self) -> dict[str, str]:
        """Returns a hash for each key and user, by its name in messages. These can be set only in a new region."""
        keys = {f"key {key.entry.id}": key.fixed for key in self.keys}
        return keys | {
            f"user {user.name}": _hash("user", user.access_key_id, user.secret_access_key)[:16].hex()
            for user in self.users
        }


def read_seed(path: Path) -> Seed:
    """Reads and validates a seed file. Raises CommandFailed, whose message contains no material or secret."""
    text = read_text_file(path, "seed file")
    digest = _hash("file", text)[:16].hex()
    try:
        if _is_yaml(path, text):
            keys, warnings = parse_local_kms(text)
            _check_count("keys", len(keys))
            return Seed(path, digest, tuple(map(_local_kms_key, keys)), (), (), tuple(warnings))
        file = _parse(text)
        for user in file.users:
            _check_user(user)
        _check_unique("key", (key.id for key in file.keys))
        _check_unique("alias", (alias for key in file.keys for alias in key.aliases))
        _check_unique("user", (user.name.lower() for user in file.users))
        _check_unique("access key", (user.access_key_id for user in file.users))
        _check_unique("role", (role.name.lower() for role in file.roles))
        return Seed(path, digest, tuple(map(_key, file.keys)), file.users, file.roles)
    except ConfigError as error:
        raise CommandFailed(f"{path}: {error}") from None


def _is_yaml(path: Path, text: str) -> bool:
    """Valid TOML is read as TOML, whatever the file's name."""
    if path.suffix.lower() in (".yaml", ".yml") or _LOCAL_KMS_SECTION.search(text):
        try:
            parse_toml(text)
        except ValueError:
            return True
    return False


def _parse(text: str) -> _File:
    try:
        table = parse_toml(text)
    except ValueError as error:
        raise ConfigError(str(error)) from None
    refuse_unknown_names(table, {"": _File})
    for name, kind in (("keys", KeyEntry), ("users", UserEntry), ("roles", RoleEntry)):
        entries = table.get(name, [])
        if not isinstance(entries, list):
            raise ConfigError(f"begin each entry of {name} with [[{name}]]")
        _check_count(name, len(entries))
        for entry in entries:
            refuse_unknown_names({name: entry}, {name: kind})
    return convert_table(table, _File)


def _check_count(name: str, count: int) -> None:
    if count > ENTRIES_MAX:
        raise ConfigError(f"at most {ENTRIES_MAX} {name}, not {count}")


def _check_unique(noun: str, names: Iterable[str]) -> None:
    for name, count in Counter(names).items():
        if count > 1:
            raise ConfigError(f"{noun} {name[:100]!r} appears {count} times")


def _check_user(user: UserEntry) -> None:
    if not NAME_PATTERN.fullmatch(user.name) or len(user.name) > NAME_CHARACTERS_MAX:
        raise ConfigError(f"user {user.name[:100]!r}: a name has 1 to {NAME_CHARACTERS_MAX} letters, digits or _+=,.@-")
    if not (user.access_key_id.startswith(USER_KEY_PREFIX) and ACCESS_KEY_ID_PATTERN.fullmatch(user.access_key_id)):
        raise ConfigError(f"user {user.name}: an access key id is {USER_KEY_PREFIX} and 16 characters of A-Z and 2-7")
    try:
        check_access_key(AccountId("0" * 12), AccessKeySecret(user.access_key_id, user.secret_access_key))
    except InvalidAccessKey as error:
        raise ConfigError(f"user {user.name}: {error}") from None


def _key(entry: KeyEntry) -> SeedKey:
    if not is_key_id(entry.id):
        raise ConfigError(f"key {entry.id[:100]!r}: an id must be a lower-case UUID, or mrk- and 32 hexadecimal digits")
    try:
        usage = entry.usage or _only_usage(entry.spec)
        spec = check_kind(entry.spec, usage, is_imported=False)
        for alias in entry.aliases:
            check_new_alias_name(alias)
        material = _private_key(spec, entry.material) if spec.is_pair else _secret_key(spec, entry)
    except (ConfigError, KmsError) as error:
        raise ConfigError(f"key {entry.id}: {error}") from None
    return SeedKey(entry, spec, usage, material)


def _local_kms_key(key: LocalKmsKey) -> SeedKey:
    name = f"key {key.id[:100]}"
    if not UUID_PATTERN.fullmatch(key.id):  # local-kms has no multi-Region keys.
        raise ConfigError(f"key {key.id[:100]!r}: an id must be a lower-case UUID")
    if len(key.materials) > ON_DEMAND_ROTATIONS_MAX + 1:
        raise ConfigError(f"{name}: at most {ON_DEMAND_ROTATIONS_MAX + 1} BackingKeys, not {len(key.materials)}")
    try:
        spec = _spec_of(key.materials[0]) if key.is_pair else SYMMETRIC_DEFAULT
    except ConfigError as error:
        raise ConfigError(f"{name}: {error}") from None
    entry = KeyEntry(id=key.id, spec=spec, usage=key.usage, aliases=tuple(key.aliases), description=key.description)
    if not key.materials:
        return replace(_key(entry), material=b"", is_imported=True)
    *earlier, current = (_key(msgspec.structs.replace(entry, material=material)) for material in key.materials)
    # A key can't have the same material twice.
    distinct = dict.fromkeys(one.material for one in earlier if one.material != current.material)
    return replace(current, earlier_materials=tuple(distinct), is_imported=key.is_imported, rotates=key.rotates)


def _spec_of(pem: str) -> str:
    key = _load_pem(pem)
    if isinstance(key, rsa.RSAPrivateKey) and f"RSA_{key.key_size}" in KEY_SPECS:
        return f"RSA_{key.key_size}"
    for name, curve in CURVES.items():
        if isinstance(key, ec.EllipticCurvePrivateKey) and key.curve.name == curve.name:
            return name
    raise ConfigError("PrivateKeyPem must be RSA with 2048, 3072 or 4096 bits, or on P-256, P-384, P-521 or secp256k1")


def _only_usage(spec: str) -> str:
    if spec not in KEY_SPECS:
        raise ConfigError(f"unknown spec {spec[:100]!r}; valid specs: {', '.join(KEY_SPECS)}")
    usages = list(KEY_SPECS[spec].algorithms)
    if len(usages) > 1:
        raise ConfigError(f"{spec} needs a usage: {' or '.join(usages)}")
    return usages[0]


def _secret_key(spec: KeySpec, entry: KeyEntry) -> bytes:
    size = spec.size // 8
    if entry.material is None:
        return _hash("material", entry.id)[:size]
    try:
        material = bytes.fromhex(entry.material)
    except ValueError:
        material = b""
    if len(material) not in spec.material_bytes:
        raise ConfigError(f"material must be {size} bytes in hexadecimal, as from `openssl rand -hex {size}`")
    return material


def _private_key(spec: KeySpec, pem: str | None) -> bytes:
    if not spec.is_importable:
        raise ConfigError(f"{spec.name} keys can't be seeded")
    der = pkcs8(_load_pem(pem or ""))
    checked = private_key_check.answer(private_key_check.encode_request(spec, der))
    if not checked:
        raise ConfigError(f"material is not a valid {spec.name} private key")
    return checked


def _load_pem(pem: str) -> PrivateKeyTypes:
    try:
        return load_pem_private_key(pem.strip().encode(), None, unsafe_skip_rsa_key_validation=True)
    except ValueError, TypeError, UnsupportedAlgorithm:
        raise ConfigError("material must be an unencrypted private key in PEM, as from `openssl genpkey`") from None


def _hash(*parts: str) -> bytes:
    """Users keep ciphertexts that depend on this hash, so it must never change (formats.md, "Seeded keys")."""
    return hashlib.sha512(json.dumps(["keycluster/seed/1", *parts]).encode()).digest()
