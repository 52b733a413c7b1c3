"""The commands that use keys: `keycluster data encrypt`, `decrypt`, `encrypt-file`, …

Files are envelope-encrypted in the AWS Encryption SDK's message format. Each has its own data key, which is stored in
the header, encrypted under the KMS key. `common/files.py` describes how files are written.
"""

import argparse
import base64
import itertools
import os
import stat
import sys
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, redirect_stdout, suppress
from pathlib import Path
from typing import Any, BinaryIO, Unpack

import keycluster
from keycluster.cli.common.arguments import context_of, input_path, path_or_stream
from keycluster.cli.common.connection import add_connection_options, with_client
from keycluster.cli.common.key_kinds import add_algorithm_option
from keycluster.cli.common.key_names import KEY_HELP, key_id_of
from keycluster.cli.common.nouns import noun
from keycluster.cli.common.output import CommandFailed, Output, reason
from keycluster.cli.common.secret_places import keep_stdout_private
from keycluster.cli.common.text_files import TooLong, read_bytes
from keycluster.cli.common.traits import Traits
from keycluster.cli.keys import encryption_algorithms as algorithms
from keycluster.cli.keys.ciphertext_text import base64_in
from keycluster.cluster.key_specs import ENCRYPT_DECRYPT
lazy from keycluster import KeyClient
lazy from keycluster.cli.common.file_kinds import FileKind, kind_of
lazy from keycluster.cli.common.files import open_source, written
lazy from keycluster.cli.common.progress import byte_progress
lazy from keycluster.host.text import read_text

PLAINTEXT_BYTES_MAX = 4096
CIPHERTEXT_BYTES_MAX = 65_536  # Allows for 6,144 bytes in Base64 and UTF-16, with line breaks or inside JSON.
FRAME_BYTES_MAX = 32 * 1024 * 1024  # As in client/envelope/decryptor.py.


def add_to(commands: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    encrypt = _command(
        commands,
        "encrypt",
        "encrypt up to 4,096 bytes and print the ciphertext in Base64",
        _encrypt,
        examples=["--key alias/app --context tenant=acme --in secret.txt"],
    )
    encrypt.add_argument("--key", required=True, metavar="KEY", help=KEY_HELP)
    _input_option(encrypt, "the plaintext")
    _algorithm_option(encrypt)
    decrypt = _command(
        commands,
        "decrypt",
        "decrypt the output of `encrypt`",
        _decrypt,
        has_secret=True,
        examples=["--context tenant=acme --in secret.b64"],
    )
    decrypt.add_argument(
        "--key", metavar="KEY", help="fail unless this key encrypted the ciphertext; required for RSA keys"
    )
    _input_option(decrypt, "the ciphertext in Base64")
    _algorithm_option(decrypt)
    re_encrypt = _command(commands, "re-encrypt", "re-encrypt a ciphertext under another key", _re_encrypt)
    re_encrypt.add_argument("--key", required=True, metavar="KEY", help="the destination key")
    _input_option(re_encrypt, "the ciphertext in Base64")
    _algorithm_option(re_encrypt)
    re_encrypt.add_argument(
        "--source-key", metavar="KEY", help="the key that encrypted the ciphertext; required for RSA keys"
    )
    _algorithm_option(re_encrypt, "--source-algorithm")
    data_key = _command(
        commands,
        "generate-data-key",
        "generate a data key and print its plaintext and ciphertext",
        _data_key,
        has_secret=True,
    )
    data_key.add_argument("--key", required=True, metavar="KEY", help=KEY_HELP)
    data_key.add_argument("--without-plaintext", action="store_true", help="print only the ciphertext")
    random = _command(
        commands, "random", "generate random bytes and print them in Base64", _random, context=False, has_secret=True
    )
    random.add_argument("bytes", type=int, help="the number of bytes, 1 to 1024")
    for name, help_text, run, traits in (
        (
            "encrypt-file",
            "encrypt a file of any size with envelope encryption",
            _encrypt_file,
            Traits(examples=["--key alias/app dump.sql dump.sql.enc"]),
        ),
        (
            "decrypt-file",
            "decrypt the output of `encrypt-file`",
            _decrypt_file,
            Traits(has_secret=True, examples=["dump.sql.enc dump.sql"]),
        ),
    ):
        parser = _command(commands, name, help_text, run, **traits)
        parser.add_argument(
            "source", type=path_or_stream, metavar="FROM", help="the input file, or - for standard input"
        )
        if name == "encrypt-file":
            parser.add_argument(
                "sink",
                type=path_or_stream,
                metavar="TO",
                help="the output file, or - for standard output; an existing encrypted file is replaced",
            )
            parser.add_argument("--key", required=True, metavar="KEY", help=KEY_HELP)
            parser.add_argument(
                "--suite",
                choices=["signed", "unsigned"],
                default="signed",
                help="the algorithm suite, with or without a signature (default: signed)",
            )
            parser.add_argument("--force", action="store_true", help="replace TO even if it isn't an encrypted file")
        else:
            parser.add_argument(
                "sink",
                type=path_or_stream,
                metavar="TO",
                help="the output file, or - for standard output; an existing file is replaced only on success",
            )
            parser.add_argument("--key", metavar="KEY", help=f"fail unless this key encrypted the file: {KEY_HELP}")
            parser.add_argument(
                "--force",
                action="store_true",
                help="replace TO even if it is a backup, a configuration or an encrypted file",
            )
            parser.add_argument(
                "--frame-bytes-max",
                type=int,
                default=FRAME_BYTES_MAX,
                metavar="BYTES",
                help="the largest frame to hold in memory (default: 32 MiB)",
            )
            parser.add_argument(
                "--fallback-region",
                action="append",
                default=[],
                metavar="NAME",
                help="another region of the endpoints file, to try if this one can't decrypt (repeatable)",
            )
            parser.add_argument(
                "--fallback-endpoints",
                action="append",
                default=[],
                type=Path,
                metavar="FILE",
                help="an endpoints file with more regions to try, and their credentials (repeatable)",
            )


def _command(
    commands: argparse._SubParsersAction[argparse.ArgumentParser],
    name: str,
    help_text: str,
    run: Callable[[argparse.Namespace, Output], None],
    *,
    context: bool = True,
    **traits: Unpack[Traits],
) -> argparse.ArgumentParser:
    parser = noun(commands, "data").add_parser(name, help=help_text, description=help_text, **traits)
    parser.add_argument("--json", action="store_true", help="print JSON")
    if context:
        parser.add_argument(
            "--context",
            action="append",
            default=[],
            metavar="KEY=VALUE",
            help="a pair of the encryption context, which is authenticated but not secret (repeatable)",
        )
    add_connection_options(parser)
    parser.set_defaults(run=run)
    return parser


def _input_option(parser: argparse.ArgumentParser, what: str) -> None:
    parser.add_argument(
        "--in",
        dest="input",
        type=input_path,
        metavar="FILE",
        help=f"read {what} from this file (default: standard input)",
    )


def _algorithm_option(parser: argparse.ArgumentParser, name: str = "--algorithm") -> None:
    add_algorithm_option(parser, ENCRYPT_DECRYPT, f"chosen by key spec, {algorithms.RSA_DEFAULT} for RSA", name)


def _read_input(options: argparse.Namespace, limit: int) -> bytes:
    try:
        return read_bytes(options.input, "this command", bytes_max=limit)
    except TooLong:
        hint = "`keycluster data encrypt-file` takes any size"
        raise CommandFailed(f"the input has more than {limit} bytes", hint=hint) from None


def _read_ciphertext(options: argparse.Namespace) -> bytes:
    """The ciphertext in Base64, or in the JSON that --json and AWS's tools print."""
    content = _read_input(options, CIPHERTEXT_BYTES_MAX)
    try:
        return base64.b64decode(base64_in(read_text(content)), validate=True)
    except RecursionError:
        raise CommandFailed("the input is not Base64, and its JSON is nested too deeply") from None
    except ValueError as error:  # binascii.Error is a ValueError.
        raise CommandFailed(
            f"the input is not Base64: {error}",
            hint="for a ciphertext as bytes: `base64 FILE | keycluster data decrypt`",
        ) from None


def _encrypt(options: argparse.Namespace, output: Output) -> None:
    plaintext, context = _read_input(options, PLAINTEXT_BYTES_MAX), context_of(options.context)
    answer = with_client(
        options,
        lambda client: algorithms.first_fitting(
            algorithms.to_encrypt(options.algorithm),
            lambda algorithm: client.encrypt(
                key_id=options.key, plaintext=plaintext, encryption_context=context, encryption_algorithm=algorithm
            ),
        ),
    )
    output.result(answer, lines=[base64.b64encode(answer.ciphertext_blob).decode()])


def _decrypt(options: argparse.Namespace, output: Output) -> None:
    keep_stdout_private()
    ciphertext, context = _read_ciphertext(options), context_of(options.context)
    with _hint_at_rsa(ciphertext, "--key and the --algorithm"):
        answer = with_client(
            options,
            lambda client: algorithms.first_fitting(
                algorithms.to_decrypt(options.algorithm, ciphertext, options.key),
                lambda algorithm: client.decrypt(
                    ciphertext_blob=ciphertext,
                    key_id=options.key,
                    encryption_context=context,
                    encryption_algorithm=algorithm,
                ),
            ),
        )
    if output.json:
        output.result(answer)
    else:
        sys.stdout.buffer.write(answer.plaintext or b"")
        sys.stdout.buffer.flush()


def _re_encrypt(options: argparse.Namespace, output: Output) -> None:
    ciphertext, context = _read_ciphertext(options), context_of(options.context)
    choices = itertools.product(
        algorithms.to_decrypt(options.source_algorithm, ciphertext, options.source_key),
        algorithms.to_encrypt(options.algorithm),
    )

    async def call(client: KeyClient, source: str | None, destination: str | None) -> Any:
        # The context applies to the symmetric keys. If both keys are RSA it is still sent, and the region rejects it.
        from_rsa, to_rsa = algorithms.is_rsa(source), algorithms.is_rsa(destination)
        return await client.re_encrypt(
            ciphertext_blob=ciphertext,
            source_key_id=options.source_key,
            source_encryption_algorithm=source,
            source_encryption_context=None if from_rsa else context,
            destination_key_id=options.key,
            destination_encryption_algorithm=destination,
            destination_encryption_context=None if to_rsa and not from_rsa else context,
        )

    with _hint_at_rsa(ciphertext, "--source-key and the --source-algorithm"):
        answer = with_client(options, lambda client: algorithms.first_fitting(choices, lambda two: call(client, *two)))
    output.result(answer, lines=[base64.b64encode(answer.ciphertext_blob).decode()])


@contextmanager
def _hint_at_rsa(ciphertext: bytes, needed: str) -> Iterator[None]:
    try:
        yield
    except CommandFailed as failure:
        if failure.code == "InvalidCiphertextException" and len(ciphertext) in algorithms.RSA_CIPHERTEXT_BYTES:
            failure.hint = f"if an RSA key encrypted it, give the {needed} that it was encrypted with"
        raise


def _data_key(options: argparse.Namespace, output: Output) -> None:
    async def act(client: KeyClient) -> Any:
        call = client.generate_data_key_without_plaintext if options.without_plaintext else client.generate_data_key
        return await call(
            key_id=options.key,
            key_spec="AES_256",
            encryption_context=context_of(options.context),
            timeout=options.timeout,
        )

    if not options.without_plaintext:
        keep_stdout_private()
    answer = with_client(options, act)
    lines = [base64.b64encode(answer.ciphertext_blob).decode()]
    if not options.without_plaintext:
        lines.insert(0, base64.b64encode(answer.plaintext).decode())
    output.result(answer, lines=lines)


def _random(options: argparse.Namespace, output: Output) -> None:
    keep_stdout_private()
    answer = with_client(
        options, lambda client: client.generate_random(number_of_bytes=options.bytes, timeout=options.timeout)
    )
    output.result(answer, lines=[base64.b64encode(answer.plaintext or b"").decode()])


def _encrypt_file(options: argparse.Namespace, output: Output) -> None:
    context = context_of(options.context)
    suite = keycluster.Suite[options.suite.upper()]

    async def work(client: KeyClient, source: BinaryIO, sink: BinaryIO, progress: Callable[[int], None]) -> Any:
        return await client.encrypt_stream(
            source, sink, key_id=options.key, encryption_context=context, suite=suite, progress=progress
        )

    replaces = _kind_in_place(options) if options.force else None
    _file_to_file(options, output, "encrypting", work, replaces=replaces or FileKind.ENCRYPTED)


def _kind_in_place(options: argparse.Namespace) -> FileKind | None:
    """Returns the input file's kind if the output replaces that same file, which loses no data. Otherwise None."""
    with suppress(OSError):
        if options.sink.is_file() and options.sink.samefile(options.source):
            return kind_of(options.sink)
    return None


def _decrypt_file(options: argparse.Namespace, output: Output) -> None:
    context = context_of(options.context)

    async def work(client: KeyClient, source: BinaryIO, sink: BinaryIO, progress: Callable[[int], None]) -> Any:
        return await client.decrypt_stream(
            source,
            sink,
            key_id=options.key and await key_id_of(client, options.key),
            encryption_context=context,
            frame_bytes_max=options.frame_bytes_max,
            progress=progress,
        )

    _file_to_file(options, output, "decrypting", work, replaces=_kind_in_place(options), is_secret=True)


Work = Callable[["KeyClient", BinaryIO, BinaryIO, Callable[[int], None]], Awaitable[Any]]


def _file_to_file(
    options: argparse.Namespace,
    output: Output,
    verb: str,
    work: Work,
    *,
    replaces: FileKind | None,
    is_secret: bool = False,
) -> None:
    done = 0

    def count(bytes_read: int) -> None:
        nonlocal done
        done = bytes_read
        show(bytes_read)

    with open_source(options.source) as source:
        status = os.fstat(source.fileno())
        size = status.st_size if stat.S_ISREG(status.st_mode) else None
        try:
            with (
                written(options.sink, replaces=replaces, force=options.force, is_secret=is_secret) as sink,
                byte_progress(f"{verb} {options.source.name}", size, output) as show,
            ):
                result = with_client(options, lambda client: work(client, source, sink, count))
                stream = sys.stderr if sink.is_standard_output else sys.stdout
        except BrokenPipeError:  # The reader of our output has exited.
            raise
        except OSError as error:
            raise CommandFailed(reason(error)) from None
    summary = {"From": str(options.source), "To": str(options.sink), "Bytes": done, "KeyId": result.key_id}
    lines = [f"{options.source} → {options.sink}, {done:,} bytes read"]
    with redirect_stdout(stream):  # The summary mustn't follow the content into the same file.
        output.result(summary, lines=lines)
