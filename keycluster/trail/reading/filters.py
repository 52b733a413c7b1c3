"""Parses search filters: operations, error codes, callers, keys and materials, all case-insensitive.

Each parser raises `NeverMatches` for a name that no record can have, so that a typo doesn't look like an empty result.
"""

import re
from collections.abc import Iterable
from dataclasses import dataclass
from difflib import get_close_matches
from fnmatch import translate
from functools import cache, lru_cache
from typing import Final

from keycluster.cluster.authorisation.resolve import ACCOUNT_PATTERN
from keycluster.cluster.schema.iam.people import PERSON_PREFIX
from keycluster.cluster.schema.operations import OPERATIONS
from keycluster.cluster.wire import errors
from keycluster.cluster.wire.arn import Arn
from keycluster.cluster.wire.key_ids import is_key_id
from keycluster.cluster.wire.material_ids import MATERIAL_ID_FORM, is_material_id
from keycluster.trail.reading.catalogue import EVENT_NAMES, title_of
from keycluster.trail.reading.certificates import CERTIFICATE, certificate_named
from keycluster.trail.reading.events import Identity

QUOTED_CHARACTERS_MAX: Final = 100
CALLER_FORMS: Final = (
    "a caller is an account, an access key id, root, user/NAME, role/NAME, assumed-role/ROLE/SESSION, the ARN of one "
    "of these, web-identity/SUBJECT, certificate/NAME, trust-anchor/ID, operator/NAME, or a person's id"
)

_NAME: Final = r"[\w+=,.@-]{1,64}"
_ARN: Final = re.compile(r"arn:aws[a-z-]*:(?:iam|sts)::([0-9]{12}):(.+)")
_USER_OR_ROLE: Final = re.compile(rf"(user|role)/(?:[!-~]+/)?({_NAME})", re.ASCII)
_SESSION: Final = re.compile(rf"assumed-role/({_NAME}/{_NAME})", re.ASCII)
_ALL_SESSIONS: Final = re.compile(rf"assumed-(role)/({_NAME})/\*", re.ASCII)
_OPERATOR: Final = re.compile(rf"operator/({_NAME})", re.ASCII)
_PERSON_ID: Final = rf"{PERSON_PREFIX.lower()}[0-9a-f]{{32}}"
_PERSON: Final = re.compile(rf"({_PERSON_ID})|operator/({_PERSON_ID})(?:/{_NAME})?", re.ASCII)
_WORD: Final = re.compile(r"[\w+=,.@-]{1,128}", re.ASCII)
ACCESS_KEY_ID: Final = re.compile(r"\w{16,128}", re.ASCII)
_ALIAS: Final = re.compile(r"alias/[\w/:-]{1,250}", re.ASCII)
_KEY_ARN: Final = re.compile(r"arn:aws[a-z-]*:kms:[a-z0-9-]+:[0-9]{12}:(?:key/(.+)|(alias/.+))")


class NeverMatches(ValueError):
    """No record can have this name. The message describes the expected form."""


@lru_cache(maxsize=32)  # A page of a search asks several times, and each answer tests the whole catalogue.
def operations_named(text: str) -> frozenset[str]:
    """Returns the catalogue names that match `Decrypt`, `kms:decrypt`, a policy action, or a pattern like
    `kms:List*`."""
    matches = re.compile(translate(text.lower().replace("[", "[[]"))).match
    found = frozenset(name for name in EVENT_NAMES if any(map(matches, _spellings(name))))
    if not found:
        raise NeverMatches(f"there is no operation {quoted(text)}{_suggestion(title_of(text), EVENT_NAMES)}")
    return found


@cache
def _spellings(name: str) -> list[str]:
    operation = OPERATIONS.get(name)
    if operation is None:
        spellings = [name, f"keycluster:{name}"]
    else:
        title, actions = operation.title, (operation.action, operation.destination_action or operation.action)
        spellings = [title, f"{operation.service}:{title}", *actions]
    return [spelling.lower() for spelling in spellings]


def error_codes_named(text: str) -> frozenset[str]:
    """Returns an error code with and without `Exception`: a denial is `AccessDenied`, but older records add it."""
    known = {code.removesuffix("Exception").lower(): code for code in _error_codes()}
    code = known.get(text.lower().removesuffix("exception"))
    if code is None:
        raise NeverMatches(f"there is no error code {quoted(text)}{_suggestion(text, known.values())}")
    stem = code.removesuffix("Exception")
    return frozenset({stem, f"{stem}Exception"})


def _error_codes() -> set[str]:
    kinds = (kind for kind in vars(errors).values() if isinstance(kind, type) and issubclass(kind, errors.KmsError))
    return {kind.code for kind in kinds if kind is not errors.KmsError}


def check_key_name(text: str) -> None:
    """Raises `NeverMatches` unless the string is a key id, an alias, or the ARN of either."""
    arn = _KEY_ARN.fullmatch(text.lower())
    name = text.lower() if arn is None else arn[1] or arn[2]
    if not is_key_id(name) and _ALIAS.fullmatch(name) is None:
        raise NeverMatches(f"{quoted(text)} is not a key's id, its ARN, or an alias, which begins with alias/")


def check_material_id(text: str) -> None:
    if not is_material_id(text.lower()):
        raise NeverMatches(f"{quoted(text)} is not a key material's id, which has {MATERIAL_ID_FORM}")


@dataclass(frozen=True, slots=True)
class CallerFilter:
    """Selects records by their `userIdentity`. All strings are in lower case."""

    account: str = ""
    principals: tuple[str, ...] = ()
    """Values of `Identity.names`. One that ends in `/` matches all sessions of a role."""
    identifier: str = ""
    """An access key id, or the unique id of a user or role."""
    words: tuple[str, ...] = ()
    """Every matching record contains one of these strings, ignoring case. Used as a prefilter."""
    person: str = ""
    """A person's id. It selects their identity tokens too, and so their logins and their sessions in roles."""

    def matches(self, who: Identity) -> bool:
        if self.account and who.account_id != self.account:
            return False
        if not self.principals:
            return True
        if self.person:  # Never by name: a person can choose one that looks like another's id.
            return who.person.lower() == self.person
        if self.identifier and self.identifier in (who.access_key_id.lower(), who.unique_id.lower()):
            return True
        return any(name.lower() in self.principals for name in who.names)

    @property
    def access_key_id(self) -> str:
        """The identifier if it could be an access key id, or else ""."""
        return self.identifier if ACCESS_KEY_ID.fullmatch(self.identifier) else ""


def caller_named(text: str) -> CallerFilter:
    """Parses one of `CALLER_FORMS`, or the bare name of a user, role, operator or certificate.

    An IAM ARN restricts the account.
    """
    name = text.lower()
    if ACCOUNT_PATTERN.fullmatch(name):
        return CallerFilter(account=name, words=(name,))
    arn = _ARN.fullmatch(name)
    account, name = ("", name) if arn is None else (arn[1], arn[2])
    if name == "root":
        return CallerFilter(account, ("root",), words=(":root",))
    if found := _USER_OR_ROLE.fullmatch(name) or _ALL_SESSIONS.fullmatch(name):
        principal = f"user/{found[2]}" if found[1] == "user" else f"assumed-role/{found[2]}/"
        return CallerFilter(account, (principal,), words=(found[2],))
    if found := _PERSON.fullmatch(name):
        person = found[1] or found[2]
        return CallerFilter(account, (f"operator/{person}",), words=(person, "webidentityuser"), person=person)
    if found := _SESSION.fullmatch(name) or _OPERATOR.fullmatch(name):
        return CallerFilter(account, (name,), words=(found[1],))
    if arn is None and (caller := _subject_or_bare_name(text)):
        return caller
    raise NeverMatches(f"{quoted(text)} names no caller: {CALLER_FORMS}")


def _subject_or_bare_name(text: str) -> CallerFilter | None:
    name = text.lower()
    if certificate := certificate_named(name):
        return CallerFilter(principals=certificate[0], words=certificate[1:])
    if name.startswith(("system:serviceaccount:", "repo:")):  # The subjects of pods and of GitHub jobs.
        name = f"web-identity/{name}"
    if name.startswith("web-identity/") and not name.endswith("/"):
        return CallerFilter(principals=(name,), words=("webidentityuser",))
    is_cut_off = name.isdigit() or (text.startswith(("AKIA", "ASIA")) and not ACCESS_KEY_ID.fullmatch(name))
    if _WORD.fullmatch(name) and not is_cut_off:
        principals = f"user/{name}", f"assumed-role/{name}/", f"operator/{name}", CERTIFICATE + name
        return CallerFilter(principals=principals, identifier=name, words=(name,))
    return None


def _suggestion(text: str, names: Iterable[str]) -> str:
    by_title = {title_of(name).lower(): name for name in sorted(names)}
    close = get_close_matches(text.lower()[:QUOTED_CHARACTERS_MAX], by_title, n=1)
    return f"; did you mean {by_title[close[0]]}?" if close else ""


def quoted(text: str) -> str:
    return repr(text[:QUOTED_CHARACTERS_MAX])


def short_name(name: str) -> str:
    """Returns the key id or alias, without the rest of its ARN."""
    return arn.resource.removeprefix("key/") if (arn := Arn.parse(name)) else name
