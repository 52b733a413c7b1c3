"""Two symptoms of paraphrase stay rare: docstrings that begin like a question or a fragment, and the word "what"."""

import ast
import io
import re
import tokenize
from collections.abc import Iterable
from functools import cache
from pathlib import Path

import pytest

ROOT = Path(__file__).parent.parent
SOURCE = ("client", "cluster", "node", "simulations", "keycluster/cli", "tools", "examples")
FRAGMENT = re.compile(r"\s*(What|Who|How|Of|By|For)\b")
FRAGMENTS_MAX = 10
WHAT_PER_1000_WORDS_MAX = 1.0


@cache
def source_prose() -> tuple[dict[str, str], list[str]]:
    """All docstrings, by file and line, and all comments. Docstrings of attributes count too."""
    docstrings, comments = {}, []
    for path in sorted(path for directory in SOURCE for path in (ROOT / directory).rglob("*.py")):
        source = path.read_text()
        for node in ast.walk(ast.parse(source)):
            if isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant) and type(node.value.value) is str:
                docstrings[f"{path.relative_to(ROOT)}:{node.lineno}"] = node.value.value
        tokens = tokenize.generate_tokens(io.StringIO(source).readline)
        comments += [token.string for token in tokens if token.type == tokenize.COMMENT]
    return docstrings, comments


def what_per_1000_words(texts: Iterable[str]) -> float:
    words = re.findall(r"[a-z']+", " ".join(texts).lower())
    return 1000 * words.count("what") / len(words)


@pytest.mark.slow
def test_few_docstrings_begin_like_a_question_or_a_fragment() -> None:
    """Name the thing ("The lease's expiry time") instead of describing it ("How long it may serve")."""
    docstrings, _ = source_prose()
    fragments = [place for place, text in docstrings.items() if FRAGMENT.match(text)]
    assert len(fragments) <= FRAGMENTS_MAX, "\n".join(fragments)


@pytest.mark.slow
def test_comments_rarely_say_what() -> None:
    docstrings, comments = source_prose()
    assert what_per_1000_words((*docstrings.values(), *comments)) <= WHAT_PER_1000_WORDS_MAX


def test_docs_rarely_say_what() -> None:
    pages = (*ROOT.glob("*.md"), *(ROOT / "docs").rglob("*.md"))
    assert what_per_1000_words(page.read_text() for page in pages) <= WHAT_PER_1000_WORDS_MAX
