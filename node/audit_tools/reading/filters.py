"""Parses search filters: operations, error codes, callers and keys, all case-insensitive.

Each parser raises `NeverMatches` for a name that no record can have, so that a typo doesn't look like an empty result.
"""

import re
from collections.abc import Iterable
from dataclasses import dataclass
from difflib import get_close_matches
from fnmatch import translate
from functools import cache
from typing import Final

from keycluster.cluster.authorisation.resolve import ACCOUNT_PATTERN, is_key_id
from keycluster.cluster.schema.operations import OPERATIONS
from keycluster.cluster.wire import errors
from keycluster.cluster.wire.arn import Arn
from keycluster.node.audit_tools.reading.catalogue import EVENT_NAMES, title_of
from keycluster.node.audit_tools.reading.events import Identity

QUOTED_CHARACTERS_MAX: Final = 100
CALLER_FORMS: Final = (
    "a caller is an account, an access key id, root, user/NAME, role/NAME, assumed-role/ROLE/SESSION, the ARN of one "
    "of these, or web-identity/SUBJECT"
)

_NAME: Final = r"[\w+=,.@-]{1,64}"
_ARN: Final = re.compile(r"arn:aws[a-z-]*:(?:iam|sts)::([0-9]{12}):(.+)")
_USER_OR_ROLE: Final = re.compile(rf"(user|role)/(?:[!-~]+/)?({_NAME})", re.ASCII)
_SESSION: Final = re.compile(rf"assumed-role/({_NAME}/{_NAME})", re.ASCII)
_ALL_SESSIONS: Final = re.compile(rf"assumed-(role)/({_NAME})/\*", re.ASCII)
_WORD: Final = re.compile(r"[\w+=,.@-]{1,128}", re.ASCII)
ACCESS_KEY_ID: Final = re.compile(r"\w{16,128}", re.ASCII)
_ALIAS: Final = re.compile(r"alias/[\w/:-]{1,250}", re.ASCII)
_KEY_ARN: Final = re.compile(r"arn:aws[a-z-]*:kms:[a-z0-9-]+:[0-9]{12}:(?:key/(.+)|(alias/.+))")


class NeverMatches(ValueError):
    """No record can have this name. The message describes the expected form."""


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


@dataclass(frozen=True, slots=True)
class CallerFilter:
    """Selects records by their `userIdentity`. All strings are in lower case."""

    account: str = ""
    principals: tuple[str, ...] = ()
    """Values of `Identity.names`. One that ends in `/` matches all sessions of a role."""
    identifier: str = ""
    """An access key id, or the unique id of a user or role."""
    word: str = ""
    """A string that every matching record contains, ignoring case. Used as a prefilter."""

    def matches(self, who: Identity) -> bool:
        if self.account and who.account_id != self.account:
            return False
        if not self.principals:
            return True
        if self.identifier and self.identifier in (who.access_key_id.lower(), who.unique_id.lower()):
            return True
        return any(name.lower() in self.principals for name in who.names)

    @property
    def access_key_id(self) -> str:
        """The identifier if it could be an access key id, or else ""."""
        return self.identifier if ACCESS_KEY_ID.fullmatch(self.identifier) else ""


def caller_named(text: str) -> CallerFilter:
    """Parses one of `CALLER_FORMS`, or the bare name of a user or role. Only an ARN also restricts the account."""
    name = text.lower()
    if ACCOUNT_PATTERN.fullmatch(name):
        return CallerFilter(account=name, word=name)
    arn = _ARN.fullmatch(name)
    account, name = ("", name) if arn is None else (arn[1], arn[2])
    if name == "root":
        return CallerFilter(account, ("root",), word=":root")
    if found := _USER_OR_ROLE.fullmatch(name) or _ALL_SESSIONS.fullmatch(name):
        principal = f"user/{found[2]}" if found[1] == "user" else f"assumed-role/{found[2]}/"
        return CallerFilter(account, (principal,), word=found[2])
    if _SESSION.fullmatch(name):
        return CallerFilter(account, (name,), word=name)
    if arn is None and name.startswith(("system:serviceaccount:", "repo:")):  # The subjects of pods and of GitHub jobs.
        name = f"web-identity/{name}"
    if arn is None and name.startswith("web-identity/") and not name.endswith("/"):
        return CallerFilter(principals=(name,), word="webidentityuser")
    is_cut_off = name.isdigit() or (text.startswith(("AKIA", "ASIA")) and not ACCESS_KEY_ID.fullmatch(name))
    if arn is None and _WORD.fullmatch(name) and not is_cut_off:
        return CallerFilter(principals=(f"user/{name}", f"assumed-role/{name}/"), identifier=name, word=name)
    raise NeverMatches(f"{quoted(text)} names no caller: {CALLER_FORMS}")


def _suggestion(text: str, names: Iterable[str]) -> str:
    by_title = {title_of(name).lower(): name for name in sorted(names)}
    close = get_close_matches(text.lower()[:QUOTED_CHARACTERS_MAX], by_title, n=1)
    return f"; did you mean {by_title[close[0]]}?" if close else ""


def quoted(text: str) -> str:
    return repr(text[:QUOTED_CHARACTERS_MAX])


def short_name(name: str) -> str:
    """Returns the key id or alias, without the rest of its ARN."""
    return arn.resource.removeprefix("key/") if (arn := Arn.parse(name)) else name
