"""Verifies one account's digests: their signatures, and the link from each to its predecessor."""

import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Final

from cryptography.hazmat.primitives.asymmetric.rsa import RSAPublicKey

from keycluster.node.kms.audit.digests.content import SIGNATURE_MEMBER, TRAIL
from keycluster.trail.checking.digest_files import (
    DigestFile,
    FileDamaged,
    decode_digest,
    hash_of,
    is_signed,
    name_in_trail,
)
from keycluster.trail.checking.files import TrailFiles
from keycluster.trail.checking.head import NotedDigest
from keycluster.trail.checking.report import Finding

DIGEST: Final = re.compile(
    rf"AWSLogs/([0-9]{{12}})/CloudTrail-Digest/([a-z0-9-]+)/[0-9/]{{10}}/"
    rf"[0-9]{{12}}_CloudTrail-Digest_[a-z0-9-]+_{TRAIL}_[a-z0-9-]+_([0-9]{{8}}T[0-9]{{6}})Z\.json\.gz"
)
_LOG_TIME: Final = re.compile(r"_([0-9]{8}T[0-9]{4})Z_")
NO_SIGNATURE: Final = (
    "has no signature: somebody removed it, or this is a copy of a digest that release 0.2.0 signed only in the "
    "object's metadata. Verify the bucket itself, or give a --head that names this digest"
)


@dataclass(frozen=True, slots=True)
class _Follower:
    """A digest's link to its predecessor."""

    name: str
    sha256: str | None
    signature: str | None
    is_trusted: bool


@dataclass(slots=True)
class DigestChain:
    """The result of verifying one account's digests."""

    trusted: dict[str, DigestFile] = field(default_factory=dict)
    """The digests with valid signatures, by name."""
    findings: list[Finding] = field(default_factory=list)
    missing: list[Finding] = field(default_factory=list)
    """Findings for digests that are referenced but absent. Retention may explain them."""
    dead_ends: list[tuple[str, str]] = field(default_factory=list)
    """Each trusted digest that has no successor, with the next digest in time. A restore may explain them."""


def check_digests(
    names: Sequence[str],
    *,
    files: TrailFiles,
    read: Callable[[str], bytes],
    keys: Mapping[str, RSAPublicKey],
    noted: NotedDigest | None,
) -> DigestChain:
    """Verifies the digests in `names`, which are sorted oldest first. Raises OSError.

    `read` returns a file's uncompressed content, or raises `FileDamaged`.
    """
    chain = DigestChain()
    head = "" if noted is None else name_in_trail(noted.name)
    if head and head not in files:
        chain.missing.append(Finding(head, "is missing, although the head names it as the newest digest"))
    followers: dict[str, list[_Follower]] = {}
    breaks: list[str] = []  # Absent or unreadable digests. Each explains one older digest without a successor.
    files.expect(names[::-1])
    for place in reversed(range(len(names))):
        name = names[place]
        following = followers.pop(name, [])
        is_dead_end = not following and place < len(names) - 1 and not _take_later(breaks, name)
        try:
            content = read(name)
            digest = decode_digest(content)
        except FileDamaged as error:
            chain.findings.append(Finding(name, str(error)))
            breaks.append(name)
            continue
        witness = noted if name == head else None
        # The signature is verified here, so its source needn't be trusted.
        supplied = [files.metadata(name).get(SIGNATURE_MEMBER), *(link.signature for link in following)]
        signature = next(filter(None, supplied), None if witness is None else witness.signature)
        problem = _signature_problem(name, content, digest, signature, keys) or _link_problem(
            (hash_of(content), signature), following, witness
        )
        if problem:
            chain.findings.append(Finding(name, problem, is_damage=problem != NO_SIGNATURE))
        else:
            chain.trusted[name] = digest
            if is_dead_end:
                chain.dead_ends.append((name, names[place + 1]))
        previous = digest.previous
        if previous is not None and previous in files:
            link = _Follower(name, digest.previous_digest_hash_value, digest.previous_digest_signature, not problem)
            followers.setdefault(previous, []).append(link)
        if problem:
            breaks.append(name)
        elif previous is not None and previous not in files:
            breaks.append(previous)
            chain.missing.append(
                Finding(previous, f"is missing, although the next digest, {short(name)}, refers to it")
            )
    return chain


def _take_later(breaks: list[str], name: str) -> bool:
    later = next((broken for broken in breaks if broken > name), None)
    if later is not None:
        breaks.remove(later)
    return later is not None


def _signature_problem(
    name: str, content: bytes, digest: DigestFile, signature: str | None, keys: Mapping[str, RSAPublicKey]
) -> str:
    """Returns the problem with a digest's signature, or "" if the region signed it under this name."""
    key = keys.get(digest.digest_public_key_fingerprint)
    if name_in_trail(digest.digest_s3_object) != name:
        return f"was moved here from {digest.digest_s3_object}"
    if key is None:
        return f"is signed by a key that isn't the region's: {digest.digest_public_key_fingerprint}"
    if signature is None:
        return NO_SIGNATURE
    return "" if is_signed(digest, content, signature, key) else "was changed: its signature is wrong"


def _link_problem(actual: tuple[str, str | None], followers: Sequence[_Follower], noted: NotedDigest | None) -> str:
    """Compares a digest's hash and signature with those in its successors and in the saved `audit head` output. Returns
    the mismatch, or "" if there is none."""
    if noted is not None and (noted.sha256, noted.signature) != actual:
        return "was re-signed, and differs from the digest in the head"
    for follower in followers:
        if follower.is_trusted and (follower.sha256, follower.signature) != actual:
            return f"was re-signed, and differs from the digest that {short(follower.name)} refers to"
    return ""


def short(name: str) -> str:
    return name.rpartition("/")[2]


def time_of(name: str) -> datetime | None:
    """Returns the time in a file's name: a digest's end, or the minute of a log file's newest record.

    None if absent.
    """
    digest, log = DIGEST.fullmatch(name), _LOG_TIME.search(short(name))
    try:
        if digest is not None:
            return datetime.strptime(digest[3], "%Y%m%dT%H%M%S").replace(tzinfo=UTC)
        return None if log is None else datetime.strptime(log[1], "%Y%m%dT%H%M").replace(tzinfo=UTC)
    except ValueError:
        return None
