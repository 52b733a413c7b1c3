"""The names by which a search selects the holder of a certificate, including those that `openssl x509` prints."""

import re
from typing import Final

CERTIFICATE: Final = "certificate/"
TRUST_ANCHOR: Final = "trust-anchor/"

_ANCHOR: Final = re.compile(r"(?:arn:aws[a-z-]*:rolesanywhere:[a-z0-9-]+:[0-9]{12}:)?trust-anchor/([0-9a-f-]{36})")
_LABELLED: Final = re.compile(r"(?:certificate/|serial=|sha256 fingerprint=|subject= ?|uri:)(.+)")
_STARTER: Final = re.compile(r"certificate ([0-9a-f]+) of .*")
"""As the list of a role's sessions names it."""
_UNMISTAKABLE: Final = re.compile(r"[0-9a-f]{2}(:[0-9a-f]{2})+|[a-z][a-z0-9+.-]*://.+")
_HEX: Final = re.compile(r"(?:0x)?([0-9a-f]+(?::[0-9a-f]{2})*)")
_COMMA: Final = re.compile(r"(?<!\\),")
_PRINTED_ATTRIBUTE: Final = re.compile(r' *([\w.]+) *= *("[^"]*"|(?:\\.|[^,\\])*),?')
_SPECIAL: Final = re.compile(r"[,+;<>]")
_UTF_8: Final = re.compile(r"(?:\\[89a-f][0-9a-f])+")
_OIDS: Final = {"emailaddress": "1.2.840.113549.1.9.1", "serialnumber": "2.5.4.5"}
"""RFC 4514 has no labels for these attributes."""


def names_of_certificate(name: str, serial: str, fingerprint: str, anchor_arn: str) -> tuple[str, ...]:
    """Returns the `Identity.names` of a `CertificateUser`. A subject is also known by its common name alone."""
    common = (part for part in _COMMA.split(name) if part.startswith("CN="))
    numbers = (one for digits in (serial, fingerprint) for one in (digits, digits.lstrip("0")))
    texts = (name, *numbers, *(one for part in common for one in (part, part[3:])))
    return *(CERTIFICATE + text for text in texts), TRUST_ANCHOR + anchor_arn.rpartition("/")[2]


def certificate_named(text: str) -> tuple[tuple[str, ...], str] | None:
    """Parses a filter in lower case. Returns the names that it selects, and a string that their records contain."""
    if anchor := _ANCHOR.fullmatch(text):
        return (TRUST_ANCHOR + anchor[1],), anchor[1]
    if found := _LABELLED.fullmatch(text) or _STARTER.fullmatch(text):
        text = found[1]
    elif not _UNMISTAKABLE.fullmatch(text):
        return None
    if number := _HEX.fullmatch(text):  # A host can have such a name too.
        digits = number[1].replace(":", "").lstrip("0")
        return (CERTIFICATE + digits, CERTIFICATE + text), digits
    return tuple(CERTIFICATE + one for one in dict.fromkeys((text, *_subjects(text)))), "certificateuser"


def _subjects(text: str) -> tuple[str, ...]:
    """Converts a subject to RFC 4514's form. OpenSSL's has spaces, quotes, escaped bytes and the opposite order."""
    if "://" in text:
        return ()
    text = _UTF_8.sub(lambda found: bytes.fromhex(found[0].replace("\\", "")).decode(errors="replace").lower(), text)
    attributes = _PRINTED_ATTRIBUTE.findall(text)
    parts = [f"{_OIDS.get(label, label)}={_escaped(value.strip())}" for label, value in attributes]
    return (",".join(parts), ",".join(reversed(parts))) if parts else ()


def _escaped(value: str) -> str:
    return _SPECIAL.sub(r"\\\g<0>", value[1:-1]) if value.startswith('"') else value
