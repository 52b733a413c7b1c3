"""Reads the YAML seed files of nsmithuk/local-kms (docs/start/testing.md, "Seed files of local-kms").

local-kms ignores unknown fields, repeated entries and aliases without a key. So these are warnings here, not errors.

KeyId, Description, KeyUsage, Aliases, PrivateKeyPem and up to 26 BackingKeys are kept. The last of those encrypts, and
each but the first counts as an on-demand rotation. With `Origin: EXTERNAL` the material is imported, or the key is
PendingImport if it has none. NextKeyRotation enables rotation every 365 days, and its date is ignored.
"""

from dataclasses import dataclass, field
from typing import Annotated, Any, Final, Literal, override

import msgspec
from msgspec import Meta, Struct

from keycluster.node.common.settings.toml_file import ConfigError

ENTRIES_MAX: Final = 10_000
"""The limit for each list. YAML's references could otherwise make a small file arbitrarily expensive."""
FIELDS_MAX: Final = 250_000
"""The limit for all mappings together. Each merge (`<<`) copies all fields of another."""
_YAML_TAG: Final = "tag:yaml.org,2002:"
_SECTIONS: Final = {"Symmetric": ("Aes",), "Asymmetric": ("Rsa", "Ecc")}


class _Metadata(Struct, rename="pascal"):
    key_id: str
    description: str = ""
    key_usage: str | None = None
    origin: Literal["AWS_KMS", "EXTERNAL"] = "AWS_KMS"


class _Key(Struct, rename="pascal"):
    metadata: _Metadata
    backing_keys: Annotated[list[str], Meta(max_length=ENTRIES_MAX)] = []
    private_key_pem: str = ""
    next_key_rotation: str | None = None

    @override
    def __repr__(self) -> str:
        return f"_Key({self.metadata.key_id})"


class _Alias(Struct, rename="pascal"):
    alias_name: str
    target_key_id: str


@dataclass(frozen=True, slots=True)
class LocalKmsKey:
    id: str
    is_pair: bool
    usage: str | None
    materials: tuple[str, ...] = field(repr=False)
    """A key pair's private key in PEM, or a symmetric key's backing keys in hexadecimal, oldest first."""
    description: str
    is_imported: bool
    rotates: bool
    aliases: list[str] = field(default_factory=list)


def parse_local_kms(text: str) -> tuple[list[LocalKmsKey], list[str]]:
    """Returns the file's keys, and warnings about parts that have no effect. Raises ConfigError, without secrets."""
    warnings: list[str] = []
    file = _fields(_load_yaml(text), ("Keys", "Aliases"), "the file", warnings)
    if not file:
        raise ConfigError("a seed file of local-kms has Keys and Aliases, but this file has neither")
    keys: dict[str, LocalKmsKey] = {}
    for section, entries in _key_sections(file.get("Keys"), warnings).items():
        for place, entry in _entries(entries, section):
            key = _key(entry, place, warnings, is_pair="Asymmetric" in section)
            if keys.setdefault(key.id, key) is not key:
                warnings.append(f"{place} is ignored: an earlier key has its id")
    names = set()
    for place, entry in _entries(file.get("Aliases"), "Aliases"):
        alias = _convert(_fields(entry, _Alias.__struct_encode_fields__, place, warnings), _Alias, place)
        target = keys.get(alias.target_key_id.rpartition(":key/")[2])
        if alias.alias_name in names:
            warnings.append(f"{place} is ignored: an earlier alias has its name")
        elif target is None:
            warnings.append(f"{place} is ignored: no key in the file has its TargetKeyId")
        else:
            target.aliases.append(alias.alias_name)
        names.add(alias.alias_name)
    return list(keys.values()), warnings


def _load_yaml(text: str) -> object:
    """Returns mappings, lists, strings and None. Material of only digits must not become a number."""
    try:
        import yaml  # noqa: PLC0415
    except ImportError:
        raise ConfigError(
            "a YAML file needs PyYAML: in Keycluster's source directory, run pip install '.[yaml]'"
        ) from None

    def build_string(parser: Any, node: yaml.Node) -> str:
        """Joins surrogate pairs, which JSON tools write for emoji. PyYAML keeps them, and UTF-8 can't encode them."""
        string: str = parser.construct_scalar(node)
        try:
            return string.encode("utf-16-le", "surrogatepass").decode("utf-16-le")
        except UnicodeDecodeError:
            raise ConfigError(f"invalid YAML{_position(node.start_mark)}: a string has an unpaired surrogate") from None

    loader: Any = yaml.SafeLoader
    fields = 0

    def flatten_mapping(parser: Any, node: yaml.Node) -> None:
        """PyYAML calls this for each mapping, and again each time before it copies that mapping into another."""
        nonlocal fields
        loader.flatten_mapping(parser, node)
        fields += len(node.value)
        if fields > FIELDS_MAX:
            raise ConfigError(f"the YAML has more than {FIELDS_MAX:,} fields, counting those that merges (<<) copy")

    tags = {None, *(_YAML_TAG + name for name in ("map", "seq", "str", "null", "merge"))}
    overrides = {
        "flatten_mapping": flatten_mapping,
        "yaml_constructors": {tag: build for tag, build in loader.yaml_constructors.items() if tag in tags}
        | {_YAML_TAG + "str": build_string},
        "yaml_implicit_resolvers": {
            first: [resolver for resolver in resolvers if resolver[0] in tags]
            for first, resolvers in loader.yaml_implicit_resolvers.items()
        },
    }
    try:
        parser = type("StringLoader", (loader,), overrides)(text)
        return parser.get_data()
    except yaml.YAMLError as error:  # Its message quotes the file.
        raise ConfigError(f"invalid or unsupported YAML{_position(getattr(error, 'problem_mark', None))}") from None
    except ValueError, OverflowError:  # PyYAML doesn't check the range of a \U escape.
        position = _position(parser.get_mark())
        raise ConfigError(f"invalid YAML{position}: an escape sequence or a number is out of range") from None
    except RecursionError:
        raise ConfigError("the YAML is nested too deeply") from None


def _position(mark: Any) -> str:
    return "" if mark is None else f" at line {mark.line + 1}, column {mark.column + 1}"


def _key_sections(keys: object, warnings: list[str]) -> dict[str, object]:
    if isinstance(keys, list):  # The legacy format, which has only symmetric keys.
        return {"Keys": keys}
    return {
        f"Keys.{group}.{kind}": entries
        for group, kinds in _fields(keys, tuple(_SECTIONS), "Keys", warnings).items()
        for kind, entries in _fields(kinds, _SECTIONS[group], f"Keys.{group}", warnings).items()
    }


def _key(entry: object, place: str, warnings: list[str], *, is_pair: bool) -> LocalKmsKey:
    known = ("Metadata", "PrivateKeyPem") if is_pair else ("Metadata", "BackingKeys", "NextKeyRotation")
    fields = _fields(entry, known, place, warnings)
    metadata = _fields(fields.get("Metadata"), _Metadata.__struct_encode_fields__, f"{place}.Metadata", warnings)
    key = _convert(fields | {"Metadata": metadata}, _Key, place)
    is_imported = key.metadata.origin == "EXTERNAL"
    if is_pair and not key.private_key_pem:
        raise ConfigError(f"{place} needs a PrivateKeyPem")
    if not (is_pair or is_imported or key.backing_keys):
        raise ConfigError(f"{place} needs BackingKeys, or the Origin EXTERNAL")
    if is_imported and len(key.backing_keys) > 1:
        raise ConfigError(f"{place} has the Origin EXTERNAL, so it can have only one backing key")
    if key.next_key_rotation is not None:
        effect = "imported material doesn't rotate" if is_imported else "the key rotates every 365 days from now"
        warnings.append(f"{place}: the date of NextKeyRotation is ignored: {effect}")
    return LocalKmsKey(
        id=key.metadata.key_id,
        is_pair=is_pair,
        usage=key.metadata.key_usage if is_pair else None,
        materials=(key.private_key_pem,) if is_pair else tuple(key.backing_keys),
        description=key.metadata.description,
        is_imported=is_imported,
        rotates=key.next_key_rotation is not None and not is_imported,
    )


def _fields(mapping: object, known: tuple[str, ...], place: str, warnings: list[str]) -> dict[str, object]:
    """Returns the known fields that have a value, and warns of the unknown ones."""
    if mapping is None:
        return {}
    if not isinstance(mapping, dict):
        raise ConfigError(f"{place} must be a mapping with {' or '.join(known)}")
    if unknown := [name for name in mapping if name not in known]:
        # Material in the wrong place can end up as a field's name.
        shown = [name if str(name).isalpha() and len(str(name)) < 32 else "a field" for name in unknown[:10]]
        warnings.append(f"{place}: ignored, as in local-kms: {', '.join(map(str, shown))}")
    return {name: mapping[name] for name in known if mapping.get(name) is not None}


def _entries(entries: object, place: str) -> list[tuple[str, object]]:
    if entries is None:
        return []
    if not isinstance(entries, list):
        raise ConfigError(f"{place} must be a list: begin each entry with '- '")
    if len(entries) > ENTRIES_MAX:
        raise ConfigError(f"{place} may have at most {ENTRIES_MAX} entries, not {len(entries)}")
    return [(f"{place}[{index}]", entry) for index, entry in enumerate(entries)]


def _convert[Entry: (_Key, _Alias)](fields: dict[str, object], kind: type[Entry], place: str) -> Entry:
    try:
        return msgspec.convert(fields, kind)
    except msgspec.ValidationError as error:
        raise ConfigError(f"{place}: {str(error).replace('`$.', '`')}") from None
