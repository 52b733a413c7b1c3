"""Tries a key's cryptographic operations. Plaintext is only ever in the body of a POST and of its response."""

import base64
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Final

from starlette.responses import Response

from keycluster.client import errors
from keycluster.cluster.key_specs import KEY_SPECS, SYMMETRIC_DEFAULT
from keycluster.console.failures import Outcome, attempt
from keycluster.console.forms import BadInput
from keycluster.console.key_header import load_key_header
from keycluster.console.page import Page, Section
from keycluster.console.pairs import pair_words, read_pairs
from keycluster.console.permissions import permissions
from keycluster.reports.command_lines import command

SECTION = Section("Try", "/keys")

_USAGES: Final = {
    "ENCRYPT_DECRYPT": ("Encryption", "kms:Encrypt", "kms:Decrypt"),
    "SIGN_VERIFY": ("Signatures", "kms:Sign", "kms:Verify"),
    "GENERATE_VERIFY_MAC": ("MACs", "kms:GenerateMac", "kms:VerifyMac"),
}
"""The label and the actions of each key usage that can be tried."""


@dataclass(frozen=True, slots=True, repr=False)
class Result:
    title: str
    command: str
    output: str = ""
    is_valid: bool = True
    next_field: str = ""
    """The field that the output is filled into, so that the inverse operation can be tried."""


@SECTION.get("/keys/{key_id}/try")
async def form(page: Page) -> Response:
    return await _render(page, Outcome())


@SECTION.post("/keys/{key_id}/try")
async def run(page: Page) -> Response:
    operation = _OPERATIONS[page.form.choice("operation", _OPERATIONS, "encrypt")]
    return await _render(page, await attempt(operation(page, page.path["key_id"], page.form.text("algorithm"))))


async def _render(page: Page, outcome: Outcome[Result]) -> Response:
    header, result = await load_key_header(page), outcome.value
    fields = {name: page.form.raw(name) for name in ("message", "ciphertext", "signature", "algorithm")}
    if result is not None and result.next_field:
        fields[result.next_field] = result.output
    may = await permissions(page, *(action for _, *actions in _USAGES.values() for action in actions), on=header.key_id)
    choices: dict[str, str] = {}
    if key := header.metadata:
        usage = key.key_usage or ""
        algorithms = list(key.encryption_algorithms or key.signing_algorithms or key.mac_algorithms or ())
    else:  # Without DescribeKey, the user's permissions are the only hint at the key's type.
        choices = {name: label for name, (label, *actions) in _USAGES.items() if any(map(may, actions))}
        usage = page.query.choice("usage", _USAGES, next(iter(choices), "ENCRYPT_DECRYPT"))
        known = {name for spec in KEY_SPECS.values() for name in spec.algorithms.get(usage, ())}
        algorithms = sorted(known, key=lambda name: (name == SYMMETRIC_DEFAULT, name))  # The last is preselected.
    values = {"result": result, "fields": fields, "usage": usage, "usages": choices, "algorithms": algorithms}
    return page.render("keys/try.html", may=may, failure=outcome.failure, header=header, tab="Try", **values)


async def _encrypt(page: Page, key: str, algorithm: str) -> Result:
    context = _context(page)
    done = await page.client.encrypt(
        key_id=key, plaintext=_message(page), encryption_context=context or None, encryption_algorithm=algorithm or None
    )
    shown = _command("encrypt", key, algorithm, context=pair_words(context), in_="message.txt")
    return Result("Ciphertext, in Base64", shown, _base64(done.ciphertext_blob), next_field="ciphertext")


async def _decrypt(page: Page, key: str, algorithm: str) -> Result:
    context = _context(page)
    done = await page.client.decrypt(
        key_id=key,
        ciphertext_blob=_bytes(page, "ciphertext"),
        encryption_context=context or None,
        encryption_algorithm=algorithm or None,
    )
    shown = _command("decrypt", key, algorithm, context=pair_words(context), in_="ciphertext.txt")
    try:
        return Result("Plaintext", shown, (done.plaintext or b"").decode())
    except UnicodeDecodeError:
        return Result("Plaintext, in Base64 because it isn't text", shown, _base64(done.plaintext))


async def _sign(page: Page, key: str, algorithm: str) -> Result:
    done = await page.client.sign(key_id=key, message=_message(page), signing_algorithm=algorithm)
    shown = _command("sign", key, algorithm, in_="message.txt")
    return Result("Signature, in Base64", shown, _base64(done.signature), next_field="signature")


async def _verify(page: Page, key: str, algorithm: str) -> Result:
    shown = _command("verify", key, algorithm, in_="message.txt", signature="signature.txt")
    message, signature = _message(page), _bytes(page, "signature")
    try:
        await page.client.verify(key_id=key, message=message, signature=signature, signing_algorithm=algorithm)
    except errors.KMSInvalidSignatureException:
        return Result("The signature is not valid", shown, is_valid=False)
    return Result("The signature is valid", shown)


async def _mac(page: Page, key: str, algorithm: str) -> Result:
    done = await page.client.generate_mac(key_id=key, message=_message(page), mac_algorithm=algorithm)
    shown = _command("mac", key, algorithm, in_="message.txt")
    return Result("MAC, in Base64", shown, _base64(done.mac), next_field="signature")


async def _verify_mac(page: Page, key: str, algorithm: str) -> Result:
    shown = _command("mac", key, algorithm, in_="message.txt", check="mac.txt")
    message, mac = _message(page), _bytes(page, "signature", "MAC")
    try:
        await page.client.verify_mac(key_id=key, message=message, mac=mac, mac_algorithm=algorithm)
    except errors.KMSInvalidMacException:
        return Result("The MAC is not valid", shown, is_valid=False)
    return Result("The MAC is valid", shown)


_OPERATIONS: Final[dict[str, Callable[[Page, str, str], Awaitable[Result]]]] = {
    "encrypt": _encrypt,
    "decrypt": _decrypt,
    "sign": _sign,
    "verify": _verify,
    "mac": _mac,
    "verify-mac": _verify_mac,
}


def _command(name: str, key: str, algorithm: str, **options: object) -> str:
    return command(f"data {name}", key=key, algorithm=None if algorithm == SYMMETRIC_DEFAULT else algorithm, **options)


def _message(page: Page) -> bytes:
    if not (message := page.form.raw("message")):
        raise BadInput("The message is empty.")
    return message.encode()


def _context(page: Page) -> dict[str, str]:
    return read_pairs(page.form, "context", "Encryption context")


def _bytes(page: Page, name: str, label: str = "") -> bytes:
    try:
        return base64.b64decode("".join(page.form.required(name, label).split()), validate=True)
    except ValueError:
        raise BadInput(f"The {label or name} is not valid Base64.") from None


def _base64(value: bytes | None) -> str:
    return base64.b64encode(value or b"").decode()
