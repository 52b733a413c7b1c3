"""The commands for signatures and MACs: `keycluster data sign`, `verify`, `mac` and `key public-key`.

The default algorithm depends on the key, which takes an extra request to look up. --algorithm skips that request, so
that a caller needs only the permission to sign. ML-DSA always needs the public key.

Verification exits with 1 if the signature is invalid, and with 2 on any error: an outage must not look like a forgery.
"""

import argparse
import base64
import os
import stat
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, redirect_stdout
from pathlib import Path
from typing import Any, BinaryIO, Final, NamedTuple

from keycluster.cli.common.arguments import STANDARD_STREAM, input_path, path_or_stream
from keycluster.cli.common.connection import region_command, with_client
from keycluster.cli.common.file_kinds import FileKind
from keycluster.cli.common.key_kinds import add_algorithm_option
from keycluster.cli.common.key_names import KEY_HELP
from keycluster.cli.common.nouns import noun
from keycluster.cli.common.output import CommandFailed, Output
from keycluster.cli.common.progress import byte_progress
from keycluster.cluster.key_specs import GENERATE_VERIFY_MAC, KEY_SPECS, SIGN_VERIFY
from keycluster.host.files import FileTooLong, read_stream
lazy from keycluster.cli.common.files import open_source, written
lazy from keycluster.cli.keys.signature_inputs import ML_DSA, SavedSignature, message_to_sign, read_saved, whole_message
lazy from keycluster.client.key_material import public_key_pem

RSA_DEFAULT: Final = "RSASSA_PSS_SHA_256"  # RFC 8017, section 8 requires PSS in new applications.
SIGNATURE_BYTES_MAX: Final = 6_144  # AWS's limit. The longest signature, ML-DSA-87's, has 4,627 bytes.
SAVED_BYTES_MAX: Final = 65_536  # Allows for hex, UTF-16 and line breaks.
NOT_VALID: Final = 1
NOT_CHECKED: Final = 2

_SAVED_FORMS: Final = "raw bytes, Base64, hex, or the output of --json"
_STATUSES: Final = f"Exit status: 0 valid, {NOT_VALID} invalid, {NOT_CHECKED} error."


class _Signing(NamedTuple):
    """The parameters of a Sign or Verify request."""

    algorithm: str
    message: bytes
    message_type: str
    only_for: str | None
    """The ARN of the only key that the message is valid for, if it was hashed with that public key (ML-DSA)."""


def add_to(commands: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    by_key = f"the key's only algorithm, or {RSA_DEFAULT} for RSA"
    sign = region_command(
        noun(commands, "data"),
        "sign",
        "sign a file and print the signature in Base64",
        _sign,
        description="Signs a file of any size, which is hashed on this machine, and prints the signature in Base64. "
        "Ed25519 keys sign up to 4,096 bytes.",
        examples=["--key alias/releases --in app.tar --out app.sig"],
    )
    _add_key_and_input(sign, "the file to sign")
    add_algorithm_option(sign, SIGN_VERIFY, by_key)
    _add_out(sign, "write the signature to this file as raw bytes, which OpenSSL reads")
    verify = region_command(
        noun(commands, "data"),
        "verify",
        "verify a file's signature",
        _verify,
        description=f"Verifies a file's signature. {_STATUSES}",
        examples=["--key alias/releases --in app.tar --signature app.sig"],
    )
    _add_key_and_input(verify, "the signed file")
    verify.add_argument("--signature", required=True, type=path_or_stream, metavar="FILE", help=_SAVED_FORMS)
    add_algorithm_option(verify, SIGN_VERIFY, by_key)
    verify.set_defaults(failed=NOT_CHECKED)
    mac = region_command(
        noun(commands, "data"),
        "mac",
        "generate or verify the HMAC of up to 4,096 bytes",
        _mac,
        description="Prints the HMAC of up to 4,096 bytes in Base64, or verifies one with --check. Without "
        f"--algorithm, it also needs kms:DescribeKey. {_STATUSES}",
    )
    _add_key_and_input(mac, "the message")
    mac.add_argument(
        "--check", type=path_or_stream, metavar="FILE", help=f"verify the MAC in this file: {_SAVED_FORMS}"
    )
    add_algorithm_option(mac, GENERATE_VERIFY_MAC, "the key's only algorithm")
    public_key = region_command(
        noun(commands, "key"), "public-key", "print an asymmetric key's public key in PEM", _public_key
    )
    key = public_key.add_mutually_exclusive_group(required=True)
    key.add_argument("reference", nargs="?", metavar="KEY", help=KEY_HELP)
    key.add_argument("--key", metavar="KEY", help="the same, as in the `data` commands")
    public_key.add_argument(
        "--der", action="store_true", help="output a DER-encoded SubjectPublicKeyInfo instead of PEM"
    )
    _add_out(public_key, "write the public key to this file")


def _add_key(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--key", required=True, metavar="KEY", help=KEY_HELP)


def _add_key_and_input(parser: argparse.ArgumentParser, what: str) -> None:
    _add_key(parser)
    parser.add_argument("--in", dest="input", type=input_path, metavar="FILE", help=f"{what} (default: standard input)")


def _add_out(parser: argparse.ArgumentParser, help_text: str) -> None:
    parser.add_argument("--out", type=path_or_stream, metavar="FILE", help=help_text)
    parser.add_argument("--force", action="store_true", help="overwrite the --out file if it exists")


def _sign(options: argparse.Namespace, output: Output) -> None:
    with _source(options) as source, _result(options, output, source=source) as deliver:
        signing = _signing(options, output, source, options.algorithm)
        answer = with_client(
            options,
            lambda client: client.sign(
                key_id=options.key,
                message=signing.message,
                message_type=signing.message_type,
                signing_algorithm=signing.algorithm,
            ),
        )
        # Name the key as the user did, because a policy may allow access only through its alias.
        if signing.only_for not in (None, answer.key_id):
            raise CommandFailed(f"{options.key} was moved to another key while the input was read", hint="sign again")
        content = answer.signature if options.out else base64.b64encode(answer.signature) + b"\n"
        deliver(answer, content, f"signature by {answer.key_id}, {answer.signing_algorithm}")


def _verify(options: argparse.Namespace, output: Output) -> None:
    saved = _read_saved(
        options, options.signature, SIGN_VERIFY, member="Signature", algorithm_member="SigningAlgorithm"
    )
    named = options.algorithm or saved.algorithm
    with _source(options) as source:
        signing = _signing(options, output, source, named)
    is_guessed = named is None and signing.algorithm == RSA_DEFAULT
    with _verdict(
        "KMSInvalidSignatureException",
        f"the signature is not valid for this input, {options.key} and {signing.algorithm}",
        hint="if it was made with another algorithm, give --algorithm" if is_guessed else None,
    ):
        answer = with_client(
            options,
            lambda client: client.verify(
                key_id=options.key,
                message=signing.message,
                message_type=signing.message_type,
                signature=saved.content,
                signing_algorithm=signing.algorithm,
            ),
        )
    output.result(answer, lines=[f"valid: signature by {answer.key_id}, {answer.signing_algorithm}"])


def _signing(options: argparse.Namespace, output: Output, source: BinaryIO, algorithm: str | None) -> _Signing:
    public_key, arn = b"", None
    if algorithm is None or algorithm == ML_DSA:
        with _looking_up(is_spared=algorithm is None):
            key = with_client(options, lambda client: client.get_public_key(key_id=options.key))
        offered = key.signing_algorithms
        if not offered:
            raise CommandFailed(f"{options.key} is a key for {key.key_usage}, not for signatures")
        if algorithm is not None and algorithm not in offered:
            raise CommandFailed(f"{options.key} has the key spec {key.key_spec}, which supports {', '.join(offered)}")
        algorithm = RSA_DEFAULT if RSA_DEFAULT in offered else offered[0]
        public_key, arn = key.public_key, key.key_id
    status = os.fstat(source.fileno())
    size = status.st_size if stat.S_ISREG(status.st_mode) else None
    with _reading(options.input), byte_progress("hashing", size, output) as show:
        message, message_type = message_to_sign(source, algorithm, public_key, show)
    return _Signing(algorithm, message, message_type, only_for=arn if algorithm == ML_DSA else None)


def _mac(options: argparse.Namespace, output: Output) -> None:
    if options.check is None:
        message, algorithm = _mac_input(options, options.algorithm)
        answer = with_client(
            options, lambda client: client.generate_mac(key_id=options.key, message=message, mac_algorithm=algorithm)
        )
        output.result(answer, lines=[base64.b64encode(answer.mac).decode()])
        return
    try:
        _check_mac(options, output)
    except CommandFailed as failure:
        failure.status = failure.status or NOT_CHECKED
        raise


def _check_mac(options: argparse.Namespace, output: Output) -> None:
    saved = _read_saved(options, options.check, GENERATE_VERIFY_MAC, member="Mac", algorithm_member="MacAlgorithm")
    message, algorithm = _mac_input(options, options.algorithm or saved.algorithm)
    with _verdict("KMSInvalidMacException", f"the MAC is not valid for this input and {options.key}"):
        answer = with_client(
            options,
            lambda client: client.verify_mac(
                key_id=options.key, message=message, mac=saved.content, mac_algorithm=algorithm
            ),
        )
    output.result(answer, lines=[f"valid: MAC by {answer.key_id}, {answer.mac_algorithm}"])


def _mac_input(options: argparse.Namespace, algorithm: str | None) -> tuple[bytes, str]:
    """Reads the message for a MAC, and returns it with the algorithm, which defaults to the key's."""
    with _source(options) as source, _reading(options.input):
        message = whole_message(source, "HMAC", hint="for any file: `sha256sum < FILE | keycluster data mac --key KEY`")
    if algorithm is not None:
        return message, algorithm
    with _looking_up(is_spared=True):
        key = with_client(options, lambda client: client.describe_key(key_id=options.key)).key_metadata
    if not key.mac_algorithms:
        raise CommandFailed(f"{options.key} is a key for {key.key_usage}, not for MACs")
    return message, key.mac_algorithms[0]


def _public_key(options: argparse.Namespace, output: Output) -> None:
    if options.der and options.out is None and not output.json and sys.stdout is not None and sys.stdout.isatty():
        raise CommandFailed(
            "DER is binary, and can't be printed to a terminal", hint="give --out FILE, or leave out --der", status=2
        )
    with _result(options, output) as deliver:
        answer = with_client(options, lambda client: client.get_public_key(key_id=options.reference or options.key))
        content = answer.public_key if options.der else public_key_pem(answer.public_key)
        deliver(answer, content, f"public key of {answer.key_id}, {answer.key_spec}")


@contextmanager
def _looking_up(*, is_spared: bool) -> Iterator[None]:
    """Adds a hint about --algorithm if the caller isn't allowed to look up the key."""
    try:
        yield
    except CommandFailed as failure:
        if is_spared and failure.code == "AccessDeniedException":
            failure.hint = "this request looks up the key's algorithm; --algorithm skips it, except for ML-DSA"
        raise


@contextmanager
def _verdict(code: str, text: str, *, hint: str | None = None) -> Iterator[None]:
    """Adds a message and exit status 1 to the region's error for an invalid signature or MAC, which has no message."""
    try:
        yield
    except CommandFailed as failure:
        if failure.code != code:
            raise
        raise CommandFailed(text, code=code, hint=hint, status=NOT_VALID) from None


def _read_saved(
    options: argparse.Namespace, path: Path, usage: str, *, member: str, algorithm_member: str
) -> SavedSignature:
    """Reads a signature or a MAC. Malformed content counts as invalid (status 1), a read failure as an error."""
    if path is STANDARD_STREAM and options.input is None:
        raise CommandFailed("only one input can be standard input", hint="give --in FILE", status=2)
    hint = "pass the signed file or the message with --in"
    too_long = CommandFailed(f"{path} is too long for a signature or a MAC", hint=hint, status=NOT_VALID)
    with open_source(path) as file, _reading(path):
        try:
            saved = read_saved(read_stream(file, SAVED_BYTES_MAX), member=member, algorithm_member=algorithm_member)
        except FileTooLong:
            raise too_long from None
        except ValueError as error:
            raise CommandFailed(f"{path}: {error}", status=NOT_VALID) from None
    if not saved.content:
        raise CommandFailed(f"{path} is empty", status=NOT_VALID)
    if len(saved.content) > SIGNATURE_BYTES_MAX:
        raise too_long
    known = (algorithm for spec in KEY_SPECS.values() for algorithm in spec.algorithms.get(usage, ()))
    if saved.algorithm is not None and saved.algorithm not in known:
        raise CommandFailed(f"{path}: its {algorithm_member} is not supported", status=NOT_VALID)
    return saved


@contextmanager
def _source(options: argparse.Namespace) -> Iterator[BinaryIO]:
    if options.input is not None:
        with open_source(options.input) as file:
            yield file
    elif sys.stdin is None:
        raise CommandFailed("standard input is closed", hint="give --in FILE")
    else:
        yield sys.stdin.buffer


@contextmanager
def _reading(path: Path | None) -> Iterator[None]:
    """Adds the input's name to read errors, which would otherwise be attributed to --out."""
    try:
        yield
    except OSError as error:
        raise CommandFailed(f"{path or 'standard input'}: {error.strerror}") from None


Deliver = Callable[[Any, bytes, str], None]
"""A callback that outputs a result. It takes the region's response, the bytes to write, and their description."""


@contextmanager
def _result(options: argparse.Namespace, output: Output, *, source: BinaryIO | None = None) -> Iterator[Deliver]:
    """Delivers a result to standard output or --out. The file is opened first, so that a signature can be saved."""

    def check(target: Path) -> None:
        if source is not None and os.path.samestat(target.stat(), os.fstat(source.fileno())):
            raise CommandFailed(f"{options.out} is the input too", hint="choose another name")

    if options.out is None:
        if sys.stdout is None:
            raise CommandFailed("standard output is closed", hint="give --out FILE")
        yield lambda answer, content, _: output.result(answer) if output.json else _print_bytes(content)
        return
    done: list[tuple[Any, str]] = []
    with written(options.out, replaces=FileKind.EMPTY, force=options.force, check=check, is_public=True) as file:

        def deliver(answer: Any, content: bytes, what: str) -> None:
            file.write(content)
            done.append((answer, what))

        yield deliver
        stream = sys.stderr if file.is_standard_output else sys.stdout
    [(answer, what)] = done
    with redirect_stdout(stream):  # The summary mustn't follow the content into the same file.
        output.result(answer, lines=[f"{options.out}: {what}"])


def _print_bytes(content: bytes) -> None:
    sys.stdout.buffer.write(content)
    sys.stdout.buffer.flush()
