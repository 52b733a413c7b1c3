"""Code that depends on the region version, or on an HSM's link version, names a feature instead of a number."""

import ast
import re
from collections.abc import Iterator
from functools import cache
from pathlib import Path

import pytest

from keycluster.cluster.features import FEATURES
from keycluster.cluster.versions import FIRST, KNOWN, OLDEST_SERVED
from keycluster.cluster.wire import hsm_features
from keycluster.cluster.wire.hsm import HSM_LINK_VERSION

ROOT = Path(__file__).parents[2]
LINK_FEATURES = {name: one for name, one in vars(hsm_features).items() if isinstance(one, hsm_features.LinkFeature)}

MENTION = re.compile(r"version|since|SINCE|until=|\.newest")
VERSION = re.compile(r"(version(_of)?(\(.*\))?|\.newest)( or .+)?$")
NUMBER = re.compile(r"[1-9]\d*|([a-z_]+\.)?[A-Z_][A-Z_\d]+|[A-Z][a-z]\w+\.since")
"""A literal, a constant, or the version of a command. Zero stands for an unknown version."""
POLICY_LANGUAGES = ("CURRENT", "OLD")
"""Exempt by name, because the policy parser calls both these and the region's `version`."""
OTHER_VERSIONS = {
    "client/envelope/format.py": ["version"],
    "client/hsm/pkcs11/rpc.py": ["self._version"],
    "cluster/crypto/blob.py": ["version"],
    "cluster/crypto/import_token.py": ["version"],
    "cluster/crypto/token.py": ["version"],
    "cluster/schema/commands.py": ["decoded.version", "stamp_version"],
    "cluster/state_machine/audit/digests.py": ["file.newest"],
    "cluster/store/wal.py": ["version"],
    "cluster/wire/hsm.py": ["version"],
    "node/kms/serving/api/login.py": ["hello.version"],
    "node/kms/audit/cloudtrail.py": ["record.version", "version"],
    "node/kms/audit/user_identity.py": ["record.version"],
    "node/kms/serving/handlers/audit/lookup.py": ["key.version"],
    "node/common/hsm_protocol/facts.py": ["fact.version"],
    "node/hsm/applications/restrictions.py": ["version"],
    "node/hsm/kmip/ciphers.py": ["GCM_SINCE", "call.version"],
    "node/hsm/kmip/messages.py": ["version"],
    "node/hsm/kmip/shared_objects.py": ["kept.version"],
    "keycluster/officer/ceremony.py": ["record.version"],
    "node/hsm/run.py": ["reported_version(self.sharing, self.config.node)"],
    "node/hsm/state/rotation_attempts.py": ["record.version"],
    "node/kms/upkeep/links/server.py": ["hello.version"],
    "node/kms/upkeep/membership/join_messages.py": ["admission.version"],
}
"""For each file, the expressions that gate no feature, such as the version of a file format or of a record."""
READERS_OF_OLDER_DATA = {
    "keycluster/cli/backup/backup_commands.py",
    "node/kms/upkeep/archive/rollback.py",
    "node/kms/upkeep/consensus/raft_driver.py",
    "node/kms/upkeep/membership/recovery.py",
    "node/kms/upkeep/membership/restoring.py",
    "node/kms/upkeep/data_directory.py",
}
"""They read a backup or a stopped node's files, or run before the region's version has risen."""


@cache
def sources() -> dict[str, str]:
    """The product's modules that mention a version. Links are resolved, so that each module appears once."""
    paths = {
        path.resolve() for top in ("client", "cluster", "keycluster", "node") for path in (ROOT / top).rglob("*.py")
    }
    texts = {str(path.relative_to(ROOT.resolve())): path.read_text() for path in sorted(paths)}
    return {path: text for path, text in texts.items() if MENTION.search(text)}


def nodes_near_versions(source: str) -> Iterator[ast.AST]:
    """Walks the syntax tree. For speed, it skips statements that mention no version."""
    lines = [number for number, line in enumerate(source.split("\n"), 1) if MENTION.search(line)]
    pending = [ast.parse(source)]
    while pending:
        node = pending.pop()
        if not isinstance(node, ast.stmt) or any(node.lineno <= line <= node.end_lineno for line in lines):
            yield node
            pending += ast.iter_child_nodes(node)


def is_number(node: ast.expr) -> bool:
    if isinstance(node, ast.Tuple | ast.List | ast.Set):
        return any(map(is_number, node.elts))
    text = ast.unparse(node)
    return NUMBER.fullmatch(text) is not None and text not in (*POLICY_LANGUAGES, "OLDEST_SERVED")


def unnamed_versions(source: str) -> Iterator[tuple[int, str]]:
    """Yields the line and the expression of each version that is compared with a number, or set to one."""
    for node in nodes_near_versions(source):
        match node:
            case ast.Compare(left, _, rights) if any(map(is_number, (left, *rights))):
                yield from ((node.lineno, text) for text in map(ast.unparse, (left, *rights)) if VERSION.search(text))
            case ast.keyword("until", ast.Tuple([first, _])) if is_number(first):
                yield node.lineno, "until"
            case ast.Call(ast.Name("ConditionKey" as name), _, keywords):
                if any(one.arg in ("since", "version") and is_number(one.value) for one in keywords):
                    yield node.lineno, name
            case ast.AnnAssign(ast.Name("since"), ast.Subscript(ast.Name("ClassVar")), ast.Constant()):
                yield node.lineno, "since"
            case ast.Assign([ast.Name(name)], value) | ast.AnnAssign(ast.Name(name), _, value) if name.isupper():
                if name.endswith("SINCE") or (isinstance(value, ast.Attribute) and value.attr == "since"):
                    yield node.lineno, name


def test_code_names_the_feature_that_it_depends_on():
    found = [(path, line, text) for path, source in sources().items() for line, text in unnamed_versions(source)]
    unnamed = [f"{path}:{line}: {text}" for path, line, text in found if text not in OTHER_VERSIONS.get(path, ())]
    assert not unnamed, "use `features.NAME.since`, or list it in OTHER_VERSIONS:\n" + "\n".join(unnamed)
    listed = {(path, text) for path, texts in OTHER_VERSIONS.items() for text in texts}
    assert listed <= {(path, text) for path, _, text in found}, "OTHER_VERSIONS has a stale entry"


@pytest.mark.parametrize(
    "source",
    [
        "transition.version >= 3",
        "4 > region_version(state)",
        "version in (2, 3)",
        "version > FIRST",
        "region.version < members.WITHOUT_WRAPS <= new",
        "(config.hold_version or 0) < 4",
        "known[peer].newest >= DomainKeysAsk.since",
        "status.link_version < 2",
        "KmsError(new, until=(4, old))",
        "ConditionKey(name, since=3)",
        "since: ClassVar[int] = 3",
        "TAGS_SINCE: Final = 3",
        "WITH_GRANTS = features.GRANTS.since",
    ],
)
def test_an_unnamed_version_is_found(source):
    assert list(unnamed_versions(source))


@pytest.mark.parametrize(("module", "table"), [("features", FEATURES), ("hsm_features", LINK_FEATURES)])
def test_every_feature_is_used(module, table):
    with_examples = ("cluster/features.py", "cluster/versions.py")
    code = "".join(source for path, source in sources().items() if path not in with_examples)
    unused = table.keys() - set(re.findall(rf"\b{module}\.(\w+)\.since", code))
    assert not unused


def test_only_apply_and_readers_of_stored_data_know_older_versions():
    """A node serves only from `OLDEST_SERVED` on, so any other condition on such a feature is always true."""
    found = {
        path
        for path, source in sources().items()
        for name in re.findall(r"\bfeatures\.([A-Z_\d]+)", source)
        if not path.startswith("cluster/") and FEATURES[name].since <= OLDEST_SERVED
    }
    assert found == READERS_OF_OLDER_DATA


def test_formats_md_lists_every_feature_under_its_version():
    sections = re.split(r"(?m)^### Version (\d+)$", (ROOT / "docs/internals/formats.md").read_text())[1:]
    described = {
        (name, int(version))
        for version, text in zip(sections[::2], sections[1::2], strict=True)
        for name in re.findall(r"`([A-Z_\d]+)`", text.partition("\n## ")[0])
    }
    assert not {(name, feature.since) for name, feature in FEATURES.items()} - described


def test_every_feature_has_a_docstring():
    described = re.findall(r'(?m)^(\w+): Final = Feature\(.*\n"""', (ROOT / "cluster/features.py").read_text())
    assert described == list(FEATURES)


@pytest.mark.parametrize(("table", "newest"), [(FEATURES, KNOWN.newest), (LINK_FEATURES, HSM_LINK_VERSION)])
def test_features_are_ordered_by_versions_that_the_release_knows(table, newest):
    versions = [feature.since for feature in table.values()]
    assert versions == sorted(versions)
    assert all(FIRST < version <= newest for version in versions)
