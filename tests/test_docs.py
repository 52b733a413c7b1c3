"""What code and the manual cite exists: rules and sections of the manual, its pages, and files of the tree."""

import argparse
import ast
import re
import shlex
from collections.abc import Iterator
from pathlib import Path

import pytest

from keycluster.cli.main import build_parser
from keycluster.cli.parser import subcommands
from tests.support.shown_output import check_shown_output
from tests.support.site.page import PAGES, blocks, has_place

ROOT = Path(__file__).parent.parent
FOLDERS = ("cluster", "node", "client", "simulations", "keycluster", "tests")
DECISION = r"decisions/([^\s/()`\[\]*]+\.md)"


def sources() -> Iterator[tuple[Path, str]]:
    for folder in FOLDERS:
        for path in sorted((ROOT / folder).rglob("*.py")):
            yield path, path.read_text()


def patches() -> Iterator[tuple[Path, str]]:
    for path in sorted((ROOT / "simulations/planted").glob("*.patch")):
        yield path, path.read_text()


def manual() -> Iterator[tuple[Path, str]]:
    readmes = [
        ROOT / name / "README.md" for name in ("tests", "tests/integrations", "simulations/benchmarks/measurements")
    ]
    for path in (*sorted(ROOT.glob("*.md")), *readmes, *sorted((ROOT / "docs").rglob("*.md"))):
        yield path, path.read_text()


def test_numbered_rules_of_security_exist() -> None:
    """`security.md, 5` points at a rule with that number."""
    page = (ROOT / "docs/reference/security.md").read_text()
    known = {int(number) for number in re.findall(r"^(\d+)\. (?:\*\*|to)", page, re.MULTILINE)}
    cited = {
        int(number)
        for _, text in sources()
        for numbers in re.findall(r"security\.md,? ?([0-9]+(?:(?:, | and )[0-9]+)*)", text)
        for number in re.findall(r"\d+", numbers)
    }
    assert cited
    assert cited <= known


def test_lease_rules_and_sections_of_the_design_exist() -> None:
    """Every L-rule that code names is stated, and every section it quotes is there."""
    page = (ROOT / "docs/internals/design.md").read_text()
    rules = {int(number) for number in re.findall(r"^- \*\*L(\d+)[,.]", page, re.MULTILINE)}
    assert rules == set(range(1, 11))
    safety = re.findall(r"^(\d)\. \*\*", page.partition("## Safety rules")[2].partition("\n## ")[0], re.MULTILINE)
    assert {number for _, text in sources() for number in re.findall(r"[Ss]afety rule (\d+)", text)} == set(safety)
    headings = set(re.findall(r"^## (.+)$", page, re.MULTILINE))
    quoted = {section for _, text in sources() for section in re.findall(r'design\.md, "([^"]+)"', text)}
    assert quoted <= headings


def test_decisions_that_are_cited_exist_and_are_listed() -> None:
    """A page of decisions/ that code, a patch or another page names is there, and the list names each page."""
    folder = ROOT / "docs/internals/decisions"
    pages = {path.name for path in folder.glob("*.md")} - {"README.md"}
    listed = set(re.findall(r"\]\(([^)]+\.md)\)", (folder / "README.md").read_text()))
    assert listed == pages
    cited = {name for _, text in (*sources(), *patches(), *manual()) for name in re.findall(DECISION, text)}
    assert cited
    assert cited - {"README.md"} <= pages


def test_links_of_the_manual_lead_somewhere() -> None:
    """Each relative link names a file that is there, and a heading of it if it names one."""
    broken = [
        f"{path.relative_to(ROOT)}: {link}"
        for path, text in manual()
        for link in re.findall(r"\]\(([^)\s]+)\)", text)
        if "://" not in link and not leads_somewhere(path, link)
    ]
    assert not broken


def test_files_that_the_manual_names_exist() -> None:
    """A path in code type, from the top of the tree or from `tests/` or `simulations/`, is a file or folder there."""
    missing = [
        f"{page.relative_to(ROOT)}: {path}"
        for page, text in manual()
        for path in re.findall(r"`([a-z_]+/[\w./-]*(?:\.py|/))`", text)
        if not any((folder / path).exists() for folder in (ROOT, ROOT / "tests", ROOT / "simulations"))
    ]
    assert not missing


def leads_somewhere(page: Path, link: str) -> bool:
    name, _, anchor = link.partition("#")
    target = page.parent / name if name else page
    return target.exists() and (not anchor or anchor in anchors(target.read_text()))


def anchors(page: str) -> set[str]:
    """Of its headings, as GitHub makes them."""
    headings = re.findall(r"^#+ (.+)$", page, re.MULTILINE)
    return {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings}


def test_commands_in_tables_exist() -> None:
    """Where pages leave out `keycluster`: docs/access/."""
    page = "".join(path.read_text() for path in (ROOT / "docs/access").glob("*.md"))
    named = {tuple(words.split()) for words in re.findall(r"`((?:iam|key|grant)(?: [a-z][a-z-]*)+)", page)}
    assert len(named) > 10
    for words in named:
        parser = build_parser()
        for word in words:
            [commands] = [action for action in parser._actions if isinstance(action, argparse._SubParsersAction)]
            assert word in commands.choices, words
            parser = commands.choices[word]


def test_commands_of_the_runbook_are_understood() -> None:
    """Every whole `keycluster …` in these guides for operators parses, with its options."""
    names = ("install", "maintenance", "backups", "seals", "sites", "upgrade")
    names += ("outages", "stolen-credentials", "theft", "restore", "take-back", "failback")
    pages = "\n".join(PAGES[name] for name in names)
    scripts = "\n".join(re.findall(r"```sh\n(.*?)```", pages.replace("\\\n", " "), re.DOTALL))
    commands = re.findall(r"(?:^ *|keycluster )keycluster ([a-z][^<>#|&\n]+)", scripts, re.MULTILINE)
    commands += re.findall(r"`keycluster ([a-z-]+ [^`…\[]*(?:--|[A-Z])[^`…\[]*)`", pages)
    assert len(commands) > 50
    parser = build_parser()
    for command in commands:
        with_accounts = re.sub(r"DIGITS|\$KEY_ACCOUNT", "123456789012", command)
        parser.parse_args(shlex.split(re.sub(r"\$SINCE|\$BEFORE", "2026-12-20", with_accounts)))


NOT_ON_THE_SITE = {
    "failback": {"After a restore", "After a power cut"},  # They need two regions: runbook/test_failback.py.
    "install": {"Build the package"},  # cli/test_packaging.py.
    "seals": {"TPM", "systemd-creds", "PKCS #11 token", "Another region"},  # integrations/test_seals.py.
    "sites": {  # runbook/test_standby.py.
        *("Check the standby", "Switch over", "Switch back"),
        *("Fence the main site", "Promote the standby", "Return to the main site"),
    },
}
"""The headings in `PAGES` with blocks that need more than the site of install.md."""


def test_no_command_block_for_operators_is_left_out() -> None:
    """tests/runbook/ runs all blocks that say where to run them. It runs only at night, so this tells sooner."""
    files = [*(ROOT / "tests/runbook").glob("*.py"), ROOT / "tests/support/site/site.py"]
    files.append(ROOT / "tests/integrations/test_installation.py")
    run = set(re.findall(r'section\("([^"]+)", "([^"]+)"', "".join(path.read_text() for path in files)))
    for name in PAGES.keys() - {"accounts", "kubernetes", "operators"}:  # They have tests elsewhere.
        for heading, found in blocks("(?:sh|console|bash)", PAGES[name]).items():
            assert any(map(has_place, found)) == ((name, heading) in run), (name, heading)
            assert all(map(has_place, found)) != (heading in NOT_ON_THE_SITE.get(name, ())), (name, heading)


def test_shown_output_must_be_printed_in_order() -> None:
    page = "```sh\nrun\n```\n\n```text\nkey AKIAORYBGTBJJYIAYM7X  is …\n…\ndone\n```\n"
    first = "key AKIAPIWVCN75UG4DRWLA is active\n"
    check_shown_output(page, "run\n", f"{first}more\ndone\n")
    for printed in (first, f"done\n{first}", f"{first}not done\n", "key None is active\ndone\n"):
        with pytest.raises(AssertionError, match="the manual shows"):
            check_shown_output(page, "run\n", printed)


def test_index_lists_every_page() -> None:
    """The internals are for developers, so it needn't list them."""
    listed = set(re.findall(r"\]\((\w+/[\w-]+\.md)\)", (ROOT / "docs/README.md").read_text()))
    pages = {f"{path.parent.name}/{path.name}" for path in (ROOT / "docs").glob("*/*.md")}
    assert not {page for page in listed ^ pages if not page.startswith("internals/")}


@pytest.mark.slow
def test_troubleshooting_quotes_real_messages() -> None:
    """Each message in a first column is part of a string in the product, with `…` for a value that is filled in."""
    product = [text for path, text in sources() if path.relative_to(ROOT).parts[0] not in ("tests", "simulations")]
    strings = "\n".join(string for text in product for string in strings_in(ast.parse(text)))
    cells = re.findall(r"^\| (`.*?) \|", (ROOT / "docs/incidents/troubleshooting.md").read_text(), re.MULTILINE)
    messages = re.findall(r"`(.+?)`", " ".join(cells))
    assert len(messages) > 30
    missing = [message for message in messages if message not in strings]
    assert not missing, "\n".join(missing)


def strings_in(node: ast.AST) -> Iterator[str]:
    """Yields the string literals, without docstrings."""
    match node:
        case ast.Expr(value=ast.Constant()):
            return
        case ast.Constant(value=str(text)):
            yield text
        case ast.JoinedStr(values=parts):
            yield "".join(part.value if isinstance(part, ast.Constant) else "…" for part in parts)
    for child in ast.iter_child_nodes(node):
        yield from strings_in(child)


def test_no_page_installs_from_pypi() -> None:
    lines = [line for _, text in manual() for line in text.splitlines()]
    assert not [line for line in lines if "keycluster[" in line and "--no-index" not in line]


def test_pages_use_current_spellings() -> None:
    known = "|".join([*subcommands(build_parser(["--help"])), "help", "version"])
    other = rf"(?:node --config|hsm node|backup --|(?!(?:{known})(?![\w-]))[a-z][a-z-]*)"
    command = re.compile(rf"(?:^|[`(]|\| |keycluster )keycluster (?!keycluster){other}", re.MULTILINE)
    pages = {ROOT / "README.md", *(ROOT / "docs").rglob("*.md"), *(ROOT / "examples").rglob("*.md")}
    pages.remove(ROOT / "docs/internals/formats.md")  # Some stored labels begin with `keycluster`.
    assert not [(page.name, found) for page in pages for found in command.findall(page.read_text())]
