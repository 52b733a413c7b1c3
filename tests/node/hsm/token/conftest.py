"""Clusters of two tokens. Making a masking key takes seconds in SoftHSM, so each test gets a copy of one cluster."""

import shutil
from pathlib import Path

import pytest

from keycluster.node.hsm.token.interface import TokenKind
from tests.support.node.hsm.token.faults import TokenFaults, build
from tests.support.node.hsm.token.tokens import MEMBERS, make_cluster, make_first_member


@pytest.fixture(scope="session")
def softhsm_cluster(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("softhsm-cluster")
    make_cluster(TokenKind.PKCS11, folder)
    return folder


@pytest.fixture(params=TokenKind)
def kind(request: pytest.FixtureRequest) -> TokenKind:
    """Both kinds, one after the other."""
    chosen: TokenKind = request.param
    return chosen


@pytest.fixture
def members(request: pytest.FixtureRequest, kind: TokenKind, tmp_path: Path) -> list[Path]:
    """The directories of two tokens of this kind that share a masking key."""
    if kind is TokenKind.PKCS11:
        shutil.copytree(request.getfixturevalue("softhsm_cluster"), tmp_path, dirs_exist_ok=True)
    else:
        make_cluster(kind, tmp_path)
    return [tmp_path / name for name in MEMBERS]


@pytest.fixture(scope="session")
def faulty_module(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return build(tmp_path_factory.mktemp("faulty-module"))


@pytest.fixture(scope="session")
def made_softhsm_token(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("softhsm-token")
    make_first_member(TokenKind.PKCS11, folder)
    return folder


@pytest.fixture
def softhsm_token(made_softhsm_token: Path, tmp_path: Path) -> Path:
    """The directory of a SoftHSM token that has a masking key."""
    return Path(shutil.copytree(made_softhsm_token, tmp_path / "token"))


@pytest.fixture
def faults(faulty_module: Path, tmp_path: Path) -> TokenFaults:
    return TokenFaults(faulty_module, tmp_path / "faults")
