"""ARN patterns. Each of an ARN's six parts is matched separately, so a `*` never spans the colon between two parts.

Only the last part may contain colons.

Source: IAM User Guide, "Amazon Resource Name (ARN) condition operators", "IAM JSON policy elements: Resource".
"""

from collections.abc import Sequence
from typing import Final

from keycluster.cluster.policies.budget import Meter
from keycluster.cluster.policies.patterns import (
    EVERYTHING,
    Glob,
    Matcher,
    Parts,
    Template,
    Token,
    ValueOf,
    Variable,
    charge_wildcards,
    glob,
    joined,
    literal,
    matches_any,
    matches_parts,
    pattern_of,
    resolve,
)

PARTS: Final = 6  # arn:PARTITION:SERVICE:REGION:ACCOUNT:RESOURCE
RESOLVE_STEPS: Final = 12_000

_TOO_FEW: Final = "an ARN has six parts"


def split(template: Template) -> list[Template]:
    """Splits an ARN pattern into its six parts. Raises ValueError if it has fewer."""
    parts: list[list[Token]] = [[]]
    for token in template:
        if isinstance(token, Variable):
            parts[-1].append(token)
            continue
        texts = (token if isinstance(token, str) else token.text).split(":", PARTS - len(parts))
        first, *others = texts if isinstance(token, str) else map(glob, texts)
        if first:
            parts[-1].append(first)
        parts += [[other] if other else [] for other in others]
    if len(parts) < PARTS:
        raise ValueError(_TOO_FEW)
    return list(map(tuple, parts))


def check_arn(template: Template) -> None:
    """Raises ValueError if the pattern has fewer than six parts."""
    text = _as_written(template)
    if text is None:
        split(template)
    elif text.count(":") < PARTS - 1:
        raise ValueError(_TOO_FEW)


def _as_written(template: Template) -> str | None:
    """Returns a parsed policy string's text if it is one token and not a variable. Returns None otherwise."""
    token = template[0] if len(template) == 1 else None
    return token.text if isinstance(token, Glob) else token if isinstance(token, str) else None


def resolve_arn(template: Template, value_of: ValueOf, meter: Meter) -> Template | None:
    """Substitutes values for an ARN's variables. A colon in a value never starts a new part."""
    meter.spend(RESOLVE_STEPS)
    resolved = resolve(template, value_of, meter)
    if resolved is None:
        return None
    colons = 0
    for token in template:
        if not isinstance(token, Variable):
            colons += (token if isinstance(token, str) else token.text).count(":")
        elif colons < PARTS - 1 and ":" in (value_of(token) or ""):
            return None
    return resolved


def matches_arn(templates: Sequence[Template], meter: Meter) -> Matcher:
    """Matches an ARN with any of these patterns, which have six parts and no variables."""
    whole: list[Template] = []
    by_parts: list[Parts] = []
    for template in templates:
        parts = None if isinstance(template[0], str) and len(template) == 1 else _parts_of(template, meter)
        if parts is None:
            whole.append(template)
        else:
            by_parts.append(parts)
    as_strings = matches_any(whole, meter)
    return as_strings.either(matches_parts(by_parts, PARTS)) if by_parts else as_strings


def _parts_of(template: Template, meter: Meter) -> Parts | None:
    """Splits a pattern for matching by parts. Returns None if only its last part has wildcards: no split is needed."""
    text = _as_written(template)
    if text is not None and "?" not in text:  # The usual case, which needs no tokens.
        written = text.split(":", PARTS - 1)
        if text.index("*") >= len(text) - len(written[-1]):
            return None
        charge_wildcards(text, meter)
        return (
            tuple((place, part) for place, part in enumerate(written) if "*" not in part),
            tuple((place, tuple(part.split("*"))) for place, part in enumerate(written) if "*" in part and part != "*"),
        )
    parts = [joined(part) for part in split(template)]
    texts = list(map(literal, parts))
    if None not in texts[:-1]:
        return None
    charge_wildcards("*" * parts.count(EVERYTHING), meter)
    return (
        tuple((place, text) for place, text in enumerate(texts) if text is not None),
        tuple(
            (place, pattern_of(part, meter))
            for place, part in enumerate(parts)
            if texts[place] is None and part != EVERYTHING
        ),
    )
