"""`keycluster hsm probe`, against SoftHSM and against SoftHSM with faults."""

import json
import subprocess
import sys
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path

import pytest

from keycluster.cluster.wire.pkcs11 import CKA, CKR
from keycluster.node.hsm.config import TokenConfig
from keycluster.node.hsm.token.interface import TokenFailed, TokenKind
from keycluster.node.hsm.token.pkcs11 import probe as probing
from keycluster.node.hsm.token.pkcs11.probe import FEATURES, Need, Outcome, probe
from keycluster.node.hsm.token.pkcs11.token import TokenSecrets
from keycluster.officer.ceremony import found_cluster
from tests.support.node.hsm.cluster_in_process import hsm_cluster
from tests.support.node.hsm.token.tokens import SECRET, settings, softhsm_or_skip

pytestmark = pytest.mark.slow

SECRETS = TokenSecrets.derive(SECRET)


def run(*arguments, temporary):
    command = [sys.executable, "-m", "keycluster", "hsm", "probe", *map(str, arguments)]
    return subprocess.run(command, env={"TMPDIR": str(temporary)}, capture_output=True, text=True, check=False)


def objects(directory):
    """The names of a SoftHSM directory's files, and the contents of its keys."""
    is_key = lambda path: path.suffix == ".object" and path.name != "token.object"  # noqa: E731
    return {path: is_key(path) and path.read_bytes() for path in directory.rglob("*")}


def test_softhsm_has_every_feature_and_its_temporary_token_is_removed(tmp_path) -> None:
    done = run("--module", softhsm_or_skip(), "--json", temporary=tmp_path)
    report = json.loads(done.stdout)
    assert [each["Result"] for each in report["Features"]] == ["ok"] * len(FEATURES)
    assert (done.returncode, report["Cluster"], report["ApplicationKeys"]) == (0, "ok", "ok")
    assert not list(tmp_path.iterdir())


@pytest.mark.nightly
def test_without_pins_nothing_passes_and_mistakes_get_one_line(softhsm_token, tmp_path) -> None:
    module = settings(softhsm_token)
    known = ("--module", module.path, "--variable", f"SOFTHSM2_CONF={module.variables['SOFTHSM2_CONF']}")
    done = run(*known, "--label", module.label, temporary=tmp_path)
    assert (done.returncode, done.stdout.count("untested")) == (1, len(FEATURES))
    for arguments, status, message in (
        (("--module", __file__), 1, "can't be loaded as a PKCS #11 module"),
        (("--module", tmp_path / "absent.so"), 1, "is not a file"),
        ((*known, "--label", "other"), 1, "no tokens labelled 'other'"),
        ((*known, "--user-pin-file", __file__), 2, "needs --label"),
        ((*known, "--variable", "NAME"), 2, "NAME=VALUE"),
    ):
        done = run(*arguments, temporary=tmp_path)
        assert (done.returncode, done.stderr.count("\n"), message in done.stderr) == (status, 1, True)


async def test_a_crash_and_an_ignored_attribute_are_reported_and_nothing_is_stored(
    softhsm_token, faults, monkeypatch
) -> None:
    monkeypatch.setattr(probing, "FEATURES", [each for each in FEATURES if each.need is Need.CLUSTER])
    module = faults.settings(softhsm_token)
    before = objects(softhsm_token)
    faults.order("C_Encrypt", "crash")
    faults.order("ignored", f"{CKA.UNWRAP_TEMPLATE} always")
    report = await probe(module, user_pin=SECRETS.user_pin, officer_pin=SECRETS.officer_pin)
    assert {each.feature.check: each.detail for each in report.findings if each.outcome is not Outcome.OK} == {
        "aes_gcm": "the PKCS #11 module's process exited",
        "unwrap_templates": "a key can be unwrapped with other attributes, by requesting them",
    }
    assert objects(softhsm_token) == before


async def test_a_wrong_pin_is_tried_once(softhsm_token, faults) -> None:
    with pytest.raises(TokenFailed, match="user rejected the PIN"):
        await probe(faults.settings(softhsm_token), user_pin=b"wrong", officer_pin=b"wrong")
    assert faults.calls("C_Login") == 1


@asynccontextmanager
async def initialising(faults, directory):
    module = faults.settings(directory / "token")
    token = TokenConfig(TokenKind.PKCS11, module.label, Path(module.path), tuple(module.variables.items()))
    async with hsm_cluster(directory, azs=()) as cluster:
        config = replace(cluster.config("a", "hsm-a"), token=token)
        yield lambda: found_cluster(config, cluster.tenant, password="a password", environment=cluster.environment)


async def test_init_names_the_checks_that_a_module_fails(faults, tmp_path) -> None:
    faults.order("C_UnwrapKey", f"{CKR.TEMPLATE_INCONSISTENT} always")
    async with initialising(faults, tmp_path) as init:
        with pytest.raises(TokenFailed, match=r"fails these checks.*AES key wrap \(.*software token"):
            await init()


async def test_init_doesnt_probe_with_a_rejected_pin(faults, tmp_path) -> None:
    async with initialising(faults, tmp_path) as init:
        await init()
        before = faults.calls("C_Login")
        faults.order("C_Login", f"{CKR.PIN_INCORRECT} always")
        with pytest.raises(TokenFailed, match="rejected the PIN"):
            await init()
        assert faults.calls("C_Login") == before + 1
