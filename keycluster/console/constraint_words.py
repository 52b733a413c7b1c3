"""Puts AWS's validation messages into words. They name the API's fields, and quote regular expressions."""

import re
from typing import Final

_VIOLATION: Final = re.compile(r" at '([\w.]+)' failed to satisfy constraint: Member must (.*?)(?=; Value|\Z)")
_RULES: Final = {
    r"have length less than or equal to (\d+)": r"can have at most \1 characters or items",
    r"have length greater than or equal to 1|not be null": "is required",
    r"have length greater than or equal to (\d+)": r"must have at least \1 characters or items",
    r"have value less than or equal to (\d+)": r"must be at most \1",
    r"have value greater than or equal to (\d+)": r"must be at least \1",
    r".*enum value set: \[([^]]*)\]+": r"must be one of: \1",
}
_ONE_CLASS: Final = re.compile(r"satisfy regular expression pattern: \^?\[([^]]+)\][+*]\$?")
_CLASSES: Final = {
    r"\w": "letters, digits, _",
    "a-zA-Z": "letters",
    "A-Za-z": "letters",
    "0-9": "digits",
    r"\d": "digits",
    r"\p{L}": "letters",
    r"\p{N}": "digits",
    r"\p{Z}": "spaces",
    r"\s": "spaces",
    r"\u0009\u000A\u000D\u0020-\u00FF": "Latin-1 characters",
    r"\u0020-\u00FF": "Latin-1 characters",
}
_CLASS: Final = re.compile("|".join(map(re.escape, _CLASSES)))


def in_words(message: str) -> str:
    """Returns any other message unchanged."""
    sentences = (f"The {_field(path)} {_rule(rule)}." for path, rule in _VIOLATION.findall(message))
    return " ".join(dict.fromkeys(sentences)) or message


def _field(path: str) -> str:
    """Turns `tags.1.member.tagKey` into `tag key`."""
    return re.sub("(?<=[a-z])(?=[A-Z])", " ", path.rpartition(".")[2]).lower()


def _rule(rule: str) -> str:
    for pattern, words in _RULES.items():
        if found := re.fullmatch(pattern, rule):
            return found.expand(words)
    if found := _ONE_CLASS.fullmatch(rule):
        kinds = ", ".join(_CLASSES[each] for each in _CLASS.findall(found[1]))
        signs = _CLASS.sub("", found[1]).replace("\\", "")
        if not re.search("[A-Za-z0-9]", signs):
            return f"can have only {kinds}" + (f" and the characters {signs!r}" if signs else "")
    return "doesn't have a valid form"
