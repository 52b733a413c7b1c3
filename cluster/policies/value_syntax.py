"""The syntax of Base64 and of IP addresses. The libraries only convert what these patterns accept.

Python's own parsers accept other texts from release to release. If they decided, two nodes could apply one command
differently, and a stored value could become invalid. Sources: RFC 4648, and RFC 3986, section 3.2.2.
"""

import re
from base64 import b64decode
from ipaddress import IPv4Address, IPv6Address
from typing import Final

from keycluster.cluster import features

MAPPED: Final = 0xFFFF
"""The upper 96 bits of an IPv6 address that stands for an IPv4 one."""

_DIGIT: Final = "[A-Za-z0-9+/]"
_BASE64: Final = re.compile(rf"(?P<whole>(?:{_DIGIT}{{4}})+)=*|(?:{_DIGIT}{{4}})*(?:{_DIGIT}{{2}}==|{_DIGIT}{{3}}=)?")
"""Releases on Python 3.11 stored values with superfluous padding, such as `YWJj=`."""

_OCTET: Final = r"(25[0-5]|2[0-4][0-9]|1[0-9][0-9]|[1-9]?[0-9])"
IPV4: Final = rf"{_OCTET}\.{_OCTET}\.{_OCTET}\.{_OCTET}"
"""It has a group for each octet."""
_IPV4: Final = re.compile(IPV4)
_GROUPS: Final = re.compile(r"(?:[0-9A-Fa-f]{1,4}(?::[0-9A-Fa-f]{1,4}){0,7})?")
_ZONE: Final = re.compile(r"[^%/]+")


def follows_library(version: int) -> bool:
    """Whether `apply` refuses what Python 3.15 refuses, even in a stored policy, like a peer of release 0.7.0."""
    return features.LIBRARY_SYNTAX.since <= version < features.VALUE_SYNTAX.since


def parse_base64(text: str, version: int) -> bytes:
    """Decodes a value as a region of this version does. Raises ValueError."""
    found = _BASE64.fullmatch(text)
    if found is None and version >= features.VALUE_SYNTAX.since:
        raise ValueError(f"{text} is not Base64")
    if found is None or follows_library(version):  # These versions store the library's error with the outcome.
        return b64decode(text, validate=True)
    return b64decode(found["whole"] or text)


def parse_address(text: str) -> IPv4Address | IPv6Address:
    """Parses an address, without the zone that may follow an IPv6 one. Raises ValueError."""
    if _IPV4.fullmatch(text):
        return IPv4Address(text)
    address, has_zone, zone = text.partition("%")
    if not _is_ipv6(address) or (has_zone and not _ZONE.fullmatch(zone)):
        raise ValueError("not an IP address")
    return IPv6Address(address)


def _is_ipv6(text: str) -> bool:
    start, colon, end = text.rpartition(":")
    sides = (f"{start}:0:0" if colon and _IPV4.fullmatch(end) else text).split("::")
    if len(sides) > 2 or not all(map(_GROUPS.fullmatch, sides)):
        return False
    groups = sum(side.count(":") + 1 for side in sides if side)
    return groups == 8 if len(sides) == 1 else groups < 8
