"""`keycluster key check-failover`: tests a multi-Region key in all its regions, with an application's credentials.

It uses only cryptographic operations, because an application usually may not describe keys or list aliases.
"""

import argparse
from collections.abc import Mapping
from contextlib import AsyncExitStack
from dataclasses import dataclass
from typing import Final

import keycluster
from keycluster.cli.common.arguments import context_of
from keycluster.cli.common.connection import (
    add_failover_option,
    client_for,
    endpoints_file,
    other_regions,
    read_region,
    region_command,
    run_calls,
)
from keycluster.cli.common.key_names import KEY_HELP
from keycluster.cli.common.output import CommandFailed, Output, printable
from keycluster.client.default_messages import default_message
from keycluster.client.related_keys import are_related, in_region, is_alias, multi_region_id, related_key
lazy from keycluster import KeyClient
lazy from keycluster.cluster.wire.errors import KeyclusterError

DESCRIPTION: Final = (
    "Encrypts in each region and decrypts in all, and names missing replicas, aliases and permissions. Run it with the "
    "application's endpoints files. Encrypt, GenerateDataKey or a verification counts as unused if every region denies "
    "it. Exits with 1 if there is a problem."
)
MESSAGE: Final = b"keycluster key check-failover"
_INVERSES: Final = {"Encrypt": "Decrypt", "GenerateDataKey": "Decrypt", "Sign": "Verify", "GenerateMac": "VerifyMac"}


def add_to(commands: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    summary = "check that an application can use a multi-Region key in all its regions"
    parser = region_command(commands, "check-failover", summary, _run, description=DESCRIPTION)
    parser.add_argument("key", metavar="KEY", help=f"the key as the application names it: {KEY_HELP}")
    add_failover_option(parser, required=True)
    parser.add_argument(
        "--context",
        action="append",
        default=[],
        metavar="KEY=VALUE",
        help="a pair of the encryption context that the application uses (repeatable)",
    )
    parser.add_argument(
        "--algorithm",
        metavar="NAME",
        help="the algorithm of an RSA, signing or HMAC key, such as ECDSA_SHA_256 (default: symmetric encryption)",
    )


def _run(options: argparse.Namespace, output: Output) -> None:
    own = read_region(endpoints_file(options), options.region)
    regions = [own, *other_regions(options.failover_endpoints, own.region)]
    check = _ReadinessCheck(options.key, context_of(options.context), options.algorithm)
    clients = {one.region: client_for(one, options.timeout) for one in regions}
    run_calls(lambda: check.run(clients))
    lines = []
    for region in clients:
        found = [text for (place, _, text) in check.problems if place == region]
        works = f"can call {', '.join(sorted(check.passed.get(region, ())))}"
        lines += [printable(f"{region}: {text}") for text in found or [works]]
    problems = [{"Region": region, "Kind": kind, "Message": text} for region, kind, text in check.problems]
    operations = {region: sorted(check.passed.get(region, ())) for region in clients}
    output.result({"Ready": not problems, "Operations": operations, "Problems": problems}, lines=lines)
    if problems:
        raise CommandFailed(f"{options.key} is not ready for a failover")


@dataclass(frozen=True, slots=True)
class _Sample:
    """A ciphertext, signature or MAC of one region."""

    region: str
    operation: str
    arn: str
    content: bytes


class _ReadinessCheck:
    def __init__(self, key: str, context: dict[str, str] | None, algorithm: str | None) -> None:
        self._key = key
        self._context = context
        self._algorithm = algorithm or "SYMMETRIC_DEFAULT"
        self._clients: dict[str, KeyClient] = {}
        """The regions that are still reachable."""
        self._samples: list[_Sample] = []
        self._denials: dict[tuple[str, str], str] = {}
        """Error messages by region and operation."""
        self.passed: dict[str, set[str]] = {}
        """The operations that have succeeded, by region."""
        self.problems: list[tuple[str, str, str]] = []
        """Each problem's region, kind and message."""

    async def run(self, clients: Mapping[str, KeyClient]) -> None:
        async with AsyncExitStack() as stack:
            for region, client in clients.items():
                try:
                    self._clients[region] = await stack.enter_async_context(client)
                except keycluster.errors.KeyclusterError as error:
                    self._note_error(region, "login", error)
            for region in clients:
                await self._sample(region, self._name_in(region))
            if self._samples:
                await self._compare_regions()
        used = {"Decrypt"}.union(*self.passed.values())
        for (region, operation), message in self._denials.items():
            if operation in used or not self._samples:
                self._note(region, "permission", f"missing permission kms:{operation}: {message}")

    def _name_in(self, region: str) -> str:
        return in_region(self._key, region=region)

    async def _compare_regions(self) -> None:
        first = self._samples[0]
        if multi_region_id(first.arn) is None:
            self._note(first.region, "key", f"{first.arn} is not a multi-Region key")
            return
        for sample in self._samples:
            if not are_related(sample.arn, first.arn):
                kind = "alias" if is_alias(self._key) else "key"
                self._note(sample.region, kind, f"{self._key} names {sample.arn}, which isn't related to {first.arn}")
        # A wrong alias would hide the region's other problems until the next run.
        for region in [region for region, kind, _ in self.problems if kind == "alias"]:
            await self._sample(region, related_key(first.arn, region=region))
        for sample in self._samples:
            for region in list(self._clients) if are_related(sample.arn, first.arn) else ():
                await self._read(region, sample)

    async def _sample(self, region: str, key: str) -> None:
        for operation in _operations_of(self._algorithm):
            if region not in self._clients:
                return
            try:
                self._samples.append(_Sample(region, operation, *await self._produce(region, operation, key)))
            except keycluster.errors.KeyclusterError as error:
                self._note_error(region, operation, error, key=key)
            else:
                self.passed.setdefault(region, set()).add(operation)

    async def _read(self, region: str, sample: _Sample) -> None:
        operation, key = _INVERSES[sample.operation], related_key(sample.arn, region=region)
        try:
            try:
                await self._consume(region, sample, key)
            except keycluster.errors.AccessDeniedException:
                if not is_alias(self._key) or any(problem[:2] == (region, "alias") for problem in self.problems):
                    raise
                await self._consume(region, sample, self._name_in(region))  # The policy may test kms:RequestAlias.
        except (keycluster.errors.InvalidCiphertextException, keycluster.errors.KeyUnavailableException) as error:
            self._note(region, "material", f"{operation} fails for data from {sample.region}: {_described(error)}")
        except keycluster.errors.KeyclusterError as error:
            self._note_error(region, operation, error, key=key)
        else:
            self.passed.setdefault(region, set()).add(operation)

    async def _produce(self, region: str, operation: str, key: str) -> tuple[str, bytes]:
        """Returns the key's ARN, and a ciphertext, signature or MAC."""
        client, algorithm, context = self._clients[region], self._algorithm, self._context
        if operation == "Sign":
            signed = await client.sign(key_id=key, message=MESSAGE, signing_algorithm=algorithm)
            return signed.key_id, signed.signature
        if operation == "GenerateMac":
            mac = await client.generate_mac(key_id=key, message=MESSAGE, mac_algorithm=algorithm)
            return mac.key_id, mac.mac
        if operation == "GenerateDataKey":
            data_key = await client.generate_data_key(key_id=key, number_of_bytes=32, encryption_context=context)
            return data_key.key_id, data_key.ciphertext_blob
        encrypted = await client.encrypt(
            key_id=key, plaintext=MESSAGE, encryption_context=context, encryption_algorithm=algorithm
        )
        return encrypted.key_id, encrypted.ciphertext_blob

    async def _consume(self, region: str, sample: _Sample, key: str) -> None:
        client, algorithm, content = self._clients[region], self._algorithm, sample.content
        if sample.operation == "Sign":
            await client.verify(key_id=key, message=MESSAGE, signature=content, signing_algorithm=algorithm)
        elif sample.operation == "GenerateMac":
            await client.verify_mac(key_id=key, message=MESSAGE, mac=content, mac_algorithm=algorithm)
        else:
            await client.decrypt(
                key_id=key, ciphertext_blob=content, encryption_context=self._context, encryption_algorithm=algorithm
            )

    def _note_error(self, region: str, operation: str, error: KeyclusterError, *, key: str = "") -> None:
        errors = keycluster.errors
        if not isinstance(error, errors.KmsError) or error.retryable:
            self._clients.pop(region, None)  # Each further call would cost a timeout.
            self._note(region, "unavailable", f"unavailable: {_described(error)}")
        elif operation == "login":
            self._note(region, "credentials", f"login failed; each region has its own access keys: {_described(error)}")
        elif isinstance(error, errors.AccessDeniedException):
            self._denials[region, operation] = error.message
        elif isinstance(error, errors.NotFoundException) and is_alias(key):
            self._note(region, "alias", f"missing alias {key}: run `keycluster alias create` in this region")
        elif isinstance(error, errors.NotFoundException) and (key_id := multi_region_id(key)):
            remedy = f"run `keycluster key replicate {key_id} {region}` in the primary's region"
            self._note(region, "replica", f"missing replica: {remedy}")
        elif isinstance(error, errors.InvalidKeyUsageException):
            self._note(region, "key", f"the key doesn't support {self._algorithm}: give its --algorithm")
        else:
            self._note(region, "key", _described(error))

    def _note(self, region: str, kind: str, message: str) -> None:
        if (region, kind, message) not in self.problems:
            self.problems.append((region, kind, message))


def _operations_of(algorithm: str) -> tuple[str, ...]:
    if algorithm == "SYMMETRIC_DEFAULT":
        return ("Encrypt", "GenerateDataKey")
    if algorithm.startswith("RSAES_"):
        return ("Encrypt",)
    return ("GenerateMac",) if algorithm.startswith("HMAC_") else ("Sign",)


def _described(error: KeyclusterError) -> str:
    if isinstance(error, keycluster.errors.KmsError):
        return f"{error.code}: {error.message or default_message(error.code)}"
    return str(error)
