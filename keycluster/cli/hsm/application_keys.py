"""A crypto user's commands: `hsm key …` and `hsm user change-password`."""

import argparse
import hashlib
import ipaddress
import os
import re
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any, Final

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, PublicFormat

from keycluster.cli.common.completeness import bulk_change, require_complete
from keycluster.cli.common.file_kinds import FileKind
from keycluster.cli.common.files import open_source, written
from keycluster.cli.common.hsm_tenant import Details, report_change, warn
from keycluster.cli.common.output import CommandFailed, Output, when
from keycluster.cli.common.secret_input import read_secret
from keycluster.cli.common.text_files import read_bytes
from keycluster.client.hsm.client import INCOMPLETE_TEXT, HsmClient, HsmUnavailable
from keycluster.client.hsm.credentials import CredentialsError, read_credentials
from keycluster.client.hsm.signing import sign_digest, sign_request
from keycluster.client.hsm.wrapping import wrap_key
from keycluster.cluster.types import SECOND, NodeId
from keycluster.cluster.wire.hsm import HsmCode, HsmRefusal, Spread
from keycluster.cluster.wire.hsm_allowed_mechanisms import allowed_mechanisms, mechanism_name, possible_mechanisms
from keycluster.cluster.wire.hsm_applications import (
    ID_BYTES_MAX,
    LABEL_CHARS_MAX,
    SHARED_WITH_PATTERN,
    Attributes,
    ObjectInfo,
    Objects,
)
from keycluster.cluster.wire.hsm_attributes import is_destroyable
from keycluster.cluster.wire.hsm_mechanisms import HMAC_KEY_BYTES, Hash, KeyType, Usage, possible_usage
from keycluster.host.text import read_text
from keycluster.node.hsm.applications.checks import key_type_of

ID_BYTES: Final = 16
LIST_HINT: Final = "`keycluster hsm key list` shows the keys"
_PEM: Final = "-----BEGIN"


@contextmanager
def _client(options: argparse.Namespace, *, logs_in: bool = True) -> Iterator[HsmClient]:
    """Connects as the crypto user. Raises CommandFailed for all expected errors."""
    try:
        with HsmClient(read_credentials(options.credentials)) as client:
            if logs_in:
                user = client.credentials.user
                client.log_in(user, read_secret(options.password_file, f"Password of {user}"))
            yield client
    except HsmRefusal as refusal:
        raise CommandFailed(refusal.message or refusal.code, code=refusal.code) from None
    except (CredentialsError, HsmUnavailable) as error:
        raise CommandFailed(str(error)) from None


def run_change_password(options: argparse.Namespace, output: Output) -> int:
    with _client(options) as client:
        spread = client.change_password(read_secret(options.new_password_file, "New password", confirm=True))
    user = client.credentials.user
    return report_change(output, {"User": user}, [f"{user} has a new password"], spread.missing)


# Creating keys.


def run_generate(options: argparse.Namespace, output: Output) -> None:
    key_type, attributes = KeyType(options.type), _attributes(options)
    usage, mechanisms = _usage(options, key_type), _mechanisms(options, key_type)
    with _client(options) as client:
        _check_unique(client, attributes)
        if key_type.is_rsa and not output.json:
            print(f"generating an {key_type} key", file=sys.stderr, flush=True)
        _print_created(client.generate_key(key_type, usage, attributes, mechanisms=mechanisms), output)


def run_import(options: argparse.Namespace, output: Output) -> None:
    attributes = _attributes(options)
    read = _read_aes_key if options.aes else _read_hmac_key if options.hmac else _read_private_key
    key_type, material, public_key = read(options)
    usage, mechanisms, wrap = _usage(options, key_type), _mechanisms(options, key_type), partial(wrap_key, material)
    with _client(options) as client:
        _check_unique(client, attributes)
        key = client.import_key(key_type, usage, attributes, public_key=public_key, wrap=wrap, mechanisms=mechanisms)
        _print_created(key, output)


def _read_hmac_key(options: argparse.Namespace) -> tuple[KeyType, bytes, bytes]:
    material = read_bytes(options.source, "an HMAC key")
    if not 0 < len(material) <= HMAC_KEY_BYTES:
        raise CommandFailed(f"{options.source} has {len(material):,} bytes, but an HMAC key has 1 to {HMAC_KEY_BYTES}")
    return KeyType.HMAC, material.ljust(HMAC_KEY_BYTES, b"\0"), b""


def _read_aes_key(options: argparse.Namespace) -> tuple[KeyType, bytes, bytes]:
    material = read_bytes(options.source, "an AES key")
    key_type = next((each for each in KeyType if each.is_aes and each.bits == 8 * len(material)), None)
    if key_type is None:
        raise CommandFailed(f"{options.source} has {len(material):,} bytes, but an AES key has 16, 24 or 32")
    return key_type, material, b""


def _read_private_key(options: argparse.Namespace) -> tuple[KeyType, bytes, bytes]:
    """Reads the private key file to import, and returns the key's type, its PKCS #8 encoding and its public key."""
    content, is_pem = _pem_or_der(read_bytes(options.source, "a private key"))
    path = options.key_passphrase_file
    passphrase = None if path is None else read_secret(path, "Passphrase of the key").encode()
    try:
        key = (serialization.load_pem_private_key if is_pem else serialization.load_der_private_key)(
            content, passphrase
        )
    except TypeError:
        problem = "isn't encrypted: omit" if passphrase else "is encrypted: give its passphrase with"
        raise CommandFailed(f"{options.source} {problem} --key-passphrase-file") from None
    except ValueError, UnsupportedAlgorithm:
        suffix = ", or the passphrase is wrong" if passphrase else ""
        raise CommandFailed(f"{options.source} is not a private key in PEM or DER{suffix}") from None
    key_type = key_type_of(key.public_key())
    if key_type is None:
        raise CommandFailed("the key must be RSA of 2048, 3072 or 4096 bits, or EC P-256, P-384, P-521 or secp256k1")
    public_key = key.public_key().public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
    return key_type, key.private_bytes(Encoding.DER, PrivateFormat.PKCS8, NoEncryption()), public_key


def _pem_or_der(content: bytes) -> tuple[bytes, bool]:
    with suppress(ValueError):  # DER isn't valid text.
        if _PEM in (text := read_text(content)):
            return text.encode(), True
    return content, False


def _attributes(options: argparse.Namespace) -> Attributes:
    if not 0 < len(options.label) <= LABEL_CHARS_MAX or not options.label.isprintable():
        raise CommandFailed(f"a label has 1 to {LABEL_CHARS_MAX} printable characters")
    try:
        id_ = os.urandom(ID_BYTES) if options.id is None else bytes.fromhex(options.id)
    except ValueError:
        id_ = b""
    if not 0 < len(id_) <= ID_BYTES_MAX:
        raise CommandFailed(f"--id takes 1 to {ID_BYTES_MAX} bytes in hexadecimal, such as 01")
    return Attributes(options.label, id_)


def _usage(options: argparse.Namespace, key_type: KeyType) -> Usage:
    if options.usage:
        return Usage(sum({Usage[name.upper()] for name in options.usage}))
    return possible_usage(key_type) if key_type.is_symmetric else Usage.SIGN


def _mechanisms(options: argparse.Namespace, key_type: KeyType) -> list[int]:
    possible = {mechanism_name(number): number for number in possible_mechanisms(key_type)}
    if unknown := [name for name in options.mechanism if name not in possible]:
        raise CommandFailed(f"{key_type} keys have no mechanism {unknown[0]!r}", hint=f"use {', '.join(possible)}")
    return sorted({possible[name] for name in options.mechanism})


def _check_unique(client: HsmClient, attributes: Attributes) -> None:
    """Raises CommandFailed if one of the user's keys has this label or id, or if that can't be ruled out.

    PKCS #11 allows duplicates, but programs that look a key up by label or id would then pick either.
    """
    listing = client.listing()
    own = [each for each in listing.objects if each.owner == client.credentials.user]  # A shared key yields its names.
    for each in own:
        if each.key_type is not None and each.attributes.label == attributes.label:
            raise CommandFailed(f"a key labelled {attributes.label!r} exists already", hint=LIST_HINT)
        if each.key_type is not None and each.attributes.id == attributes.id:
            raise CommandFailed(f"a key with the id {attributes.id.hex()} exists already", hint=LIST_HINT)
    if not listing.is_complete:
        raise CommandFailed(f"nothing was created: {INCOMPLETE_TEXT}", code=HsmCode.TOO_FEW_COPIES)


def _print_created(key: ObjectInfo, output: Output) -> None:
    line = f"{key.attributes.label} is created: {key.key_type}, id {key.attributes.id.hex()}, name {key.name.hex()}"
    output.result(_as_json(key), lines=[line])


# Listing, sharing and deleting.


def run_list(options: argparse.Namespace, output: Output) -> None:
    with _client(options, logs_in=False) as client:
        listing = client.listing()
    print_objects(listing.objects, output)
    require_complete([] if listing.is_complete else [INCOMPLETE_TEXT])


def print_objects(objects: Sequence[ObjectInfo], output: Output) -> None:
    ordered = sorted(objects, key=lambda each: (each.owner, each.attributes.label, each.key_type is None))
    values = [_as_json(each) for each in ordered]
    rows = [
        [
            *(each[field] for field in ("Label", "Type")),
            ",".join(each["Usage"]),
            each["Owner"],
            ",".join(each["SharedWith"]),
            when(each["Created"]),
            each["Id"],
            each["Name"],
        ]
        for each in values
    ]
    columns = ["LABEL", "TYPE", "USAGE", "OWNER", "SHARED WITH", "CREATED", "ID", "NAME"]
    output.table(columns, rows, value={"Objects": values})


def _as_json(info: ObjectInfo) -> dict[str, Any]:
    mechanisms = () if info.key_type is None else allowed_mechanisms(info.key_type, info.mechanisms)
    return {
        "Name": info.name.hex(),
        "Label": info.attributes.label,
        "Id": info.attributes.id.hex(),
        "Type": (info.key_type or info.content_type).value,
        "Usage": [str(flag.name).lower() for flag in Usage(info.usage)],
        "Mechanisms": [mechanism_name(number) for number in mechanisms],
        "DecryptsPkcs1": info.decrypts_pkcs1,
        "Destroyable": is_destroyable(info.attributes),
        "Owner": info.owner,
        "SharedWith": list(info.shared_with),
        "Imported": info.is_imported,
        "Created": info.created_at / SECOND,
    }


def _find(listing: Objects, wanted: str, *, or_certificate: bool = False) -> ObjectInfo:
    """Returns the key whose unique name (in hex) or label is `wanted`.

    If no key matches and `or_certificate` is true, it returns a matching certificate or other object instead. Raises
    CommandFailed unless there is exactly one match.
    """
    named = [each for each in listing.objects if each.name.hex() == wanted.lower()]
    matches = named or [each for each in listing.objects if each.attributes.label == wanted]
    found = [each for each in matches if each.key_type is not None]
    if not found and not named:
        _require_complete(listing, f"the key {wanted!r}")
    if not found and or_certificate:
        found = matches
    if not found:
        raise CommandFailed(f"there is no key {wanted!r}", hint=LIST_HINT)
    if len(found) > 1:
        names = ", ".join(each.name.hex() for each in found)
        raise CommandFailed(f"several objects are labelled {wanted!r}", hint=f"use one of their names: {names}")
    return found[0]


def _require_complete(listing: Objects, sought: str) -> None:
    """Raises CommandFailed if the HSM marked its list of objects as incomplete.

    Call this before reporting that the object `sought` doesn't exist. If the list is incomplete, another member of the
    cluster may have the object (design.md, rule H5).
    """
    if not listing.is_complete:
        raise CommandFailed(f"{sought} wasn't found, but {INCOMPLETE_TEXT}", code=HsmCode.NOT_READY)


def _find_pair(listing: Objects, wanted: str) -> ObjectInfo:
    key = _find(listing, wanted)
    if not key.public:
        kind = "HMAC" if key.key_type is KeyType.HMAC else "AES"
        raise CommandFailed(f"{wanted!r} is an {kind} key, but this command needs an RSA or EC key")
    return key


def _certificates_of(key: ObjectInfo, objects: Sequence[ObjectInfo]) -> list[ObjectInfo]:
    """Returns the certificates that have this key's owner, PKCS #11 id and public key, newest first.

    The id alone isn't enough, because other programs may store the issuing CAs' certificates under the same id.
    """
    if key.key_type is None or not key.attributes.id:
        return []
    beside = [each for each in objects if (each.owner, each.attributes.id) == (key.owner, key.attributes.id)]
    certificates = [each for each in beside if each.is_certificate and key.public and key.public in each.public]
    return sorted(certificates, key=lambda each: -each.created_at)


def _destroyable(objects: Sequence[ObjectInfo]) -> list[ObjectInfo]:
    return [each for each in objects if is_destroyable(each.attributes)]


def run_share(options: argparse.Namespace, output: Output) -> int:
    return _share(options, output, is_shared=True)


def run_unshare(options: argparse.Namespace, output: Output) -> int:
    return _share(options, output, is_shared=False)


def _share(options: argparse.Namespace, output: Output, *, is_shared: bool) -> int:
    if options.user is not None and not re.match(SHARED_WITH_PATTERN, options.user):
        raise CommandFailed(f"{options.user!r} is neither a crypto user's name nor kmip/GROUP")
    with _client(options) as client:
        listing, user = client.listing(), options.user or client.credentials.user
        if is_shared:
            name = _find(listing, options.key).name
            missing = list(client.share(name, user).missing)
        else:
            name = _unlisted_name(listing.objects, options.key) or _find(listing, options.key).name
            command = f"unshare {{}} {options.user or ''}".rstrip()
            missing = _revoke(partial(client.share, user=user, is_shared=False), [name], command)
    line = f"{user} {'can' if is_shared else 'cannot'} use {options.key}"
    return report_change(output, {"Name": name.hex(), "User": user, "Shared": is_shared}, [line], missing)


def run_delete(options: argparse.Namespace, output: Output) -> int:
    def delete(name: bytes) -> Spread:
        spread = client.delete(name)
        change.finish(f"delete {name.hex()}")
        return spread

    with bulk_change() as change, _client(options) as client:
        listing = client.listing()
        if name := _unlisted_name(listing.objects, options.key):
            names = [name]
        else:
            key = _find(listing, options.key, or_certificate=True)
            names = [each.name for each in (key, *_destroyable(_certificates_of(key, listing.objects)))]
        change.plan(f"delete {name.hex()}" for name in names)
        missing = _revoke(delete, names, "delete {}")
    return report_change(output, {"Deleted": [name.hex() for name in names]}, [f"{options.key} is deleted"], missing)


def key_details(options: argparse.Namespace) -> Details:
    """Describes the key or other object that a destructive `hsm key` command would affect, for a dry run's output."""
    with _client(options) as client:
        listing = client.listing()
    key = _find(listing, options.key, or_certificate=True)
    text = f"named {key.name.hex()}; certificates: {len(_destroyable(_certificates_of(key, listing.objects)))}"
    return Details(text, () if listing.is_complete else (INCOMPLETE_TEXT,))


def _unlisted_name(objects: Sequence[ObjectInfo], wanted: str) -> bytes | None:
    """Returns `wanted` as an object's unique name, if it consists of 32 hex digits and matches none of `objects`.

    Otherwise returns None. This lets a user retry a deletion or revocation by name, after the first attempt has already
    removed the object from the user's list.
    """
    is_listed = any(wanted.lower() == each.name.hex() or wanted == each.attributes.label for each in objects)
    return bytes.fromhex(wanted) if not is_listed and re.fullmatch("[0-9a-fA-F]{32}", wanted) else None


def _revoke(revoke: Callable[[bytes], Spread], names: Sequence[bytes], command: str) -> list[NodeId]:
    """Calls `revoke` for each named object, and returns the members that haven't acknowledged all of those calls.

    Raises CommandFailed if too few members have stored a revocation. The error tells the user to retry with `command`,
    a `keycluster hsm key` subcommand in which `{}` stands for the object's name.
    """
    missing, pending = set[NodeId](), dict[bytes, HsmRefusal]()
    for name in names:
        try:
            missing.update(revoke(name).missing)
        except HsmRefusal as refusal:
            if refusal.code is not HsmCode.TOO_FEW_COPIES and not pending:
                raise
            pending[name] = refusal
    if pending:
        first = next(iter(pending.values()))
        commands = " and ".join(f"`keycluster hsm key {command.format(name.hex())}`" for name in pending)
        raise CommandFailed(first.message, code=first.code, hint=f"repeat it by name, not by label: {commands}")
    return sorted(missing)


# Using keys.


def run_public_key(options: argparse.Namespace, output: Output) -> None:
    with _client(options, logs_in=False) as client:
        key = serialization.load_der_public_key(_find_pair(client.listing(), options.key).public)
    _print_pem("PublicKey", key.public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo), output)


def run_sign(options: argparse.Namespace, output: Output) -> None:
    with open_source(options.source) as source:
        digest = hashlib.file_digest(source, options.hash).digest()
    with (
        written(options.out, replaces=FileKind.EMPTY, force=options.force, is_public=True) as file,
        _client(options) as client,
    ):
        key = _find_pair(client.listing(), options.key)
        file.write(sign_digest(client, key, digest, Hash(options.hash), pss=options.pss))
        if file.is_standard_output:
            return
    output.result({"Name": key.name.hex(), "File": str(options.out)}, lines=[f"{options.out} has the signature"])


def run_csr(options: argparse.Namespace, output: Output) -> None:
    builder = x509.CertificateSigningRequestBuilder()
    try:
        builder = builder.subject_name(x509.Name.from_rfc4514_string(options.subject))
    except ValueError:
        hint = "write it as in RFC 4514, without spaces after commas: CN=www.example.com,O=Example,C=US"
        raise CommandFailed(f"{options.subject!r} is not a valid subject", hint=hint) from None
    if options.san:
        builder = builder.add_extension(x509.SubjectAlternativeName(map(_host, options.san)), critical=False)
    with _client(options) as client:
        key = _find_pair(client.listing(), options.key)
        request = sign_request(client, key, builder, Hash(options.hash)).public_bytes(Encoding.PEM)
    if options.out is None:
        _print_pem("Request", request, output)
        return
    with written(options.out, replaces=FileKind.EMPTY, force=options.force, is_public=True) as file:
        file.write(request)
        if file.is_standard_output:
            return
    output.result({"Name": key.name.hex(), "File": str(options.out)}, lines=[f"{options.out} has the request"])


def _host(name: str) -> x509.GeneralName:
    with suppress(ValueError):
        return x509.IPAddress(ipaddress.ip_address(name))
    try:
        return x509.DNSName(name)
    except ValueError:
        raise CommandFailed(f"{name!r} is not ASCII: give an international name in its xn-- form") from None


def run_certificate(options: argparse.Namespace, output: Output) -> int:
    if options.source is not None:
        return _store_certificate(options, output)
    with _client(options, logs_in=False) as client:
        listing = client.listing()
    certificates = _certificates_of(_find_pair(listing, options.key), listing.objects)
    if not certificates:
        _require_complete(listing, f"a certificate of {options.key!r}")
        raise CommandFailed(f"{options.key!r} has no certificate", hint="--in stores one")
    _print_pem("Certificate", x509.load_der_x509_certificate(certificates[0].public).public_bytes(Encoding.PEM), output)
    return 0


def _store_certificate(options: argparse.Namespace, output: Output) -> int:
    content, is_pem = _pem_or_der(read_bytes(options.source, "a certificate"))
    try:
        chain = x509.load_pem_x509_certificates(content) if is_pem else [x509.load_der_x509_certificate(content)]
        certified = chain[0].public_key().public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
    except ValueError, UnsupportedAlgorithm, x509.InvalidVersion:
        raise CommandFailed(f"{options.source} is not a certificate in PEM or DER") from None
    with _client(options) as client:
        listing = client.listing()
        key = _find_pair(listing, options.key)
        if key.owner != client.credentials.user:
            raise CommandFailed(f"only the key's owner, {key.owner}, may store its certificate")
        if certified != key.public:
            raise CommandFailed(f"{options.source} certifies a different key than {options.key!r}")
        if not key.attributes.id:
            raise CommandFailed(f"{options.key!r} has no id, so a certificate can't refer to it")
        attributes = Attributes(key.attributes.label, key.attributes.id)
        stored = client.store_certificate(chain[0].public_bytes(Encoding.DER), attributes)
        replaced = _destroyable(_certificates_of(key, listing.objects))
        missing = _revoke(client.delete, [old.name for old in replaced], "delete {}")
    if len(chain) > 1:
        warn(f"only the first certificate in {options.source} was stored")
    return report_change(output, _as_json(stored), [f"{options.key} has a new certificate"], missing)


def _print_pem(field: str, pem: bytes, output: Output) -> None:
    output.result({field: pem.decode()}, lines=pem.decode().splitlines())
