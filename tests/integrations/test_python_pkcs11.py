"""python-pkcs11's own suite against the library, and against SoftHSM2 with and without p11-kit."""

import re
import subprocess
import tarfile
from collections import Counter
from xml.etree import ElementTree

import pytest

from keycluster.cluster.wire.hsm_applications import UserOption
from keycluster.node.common.pkcs11 import softhsm
from tests.support.integrations.pkcs11 import (
    PIN,
    PYTHON_PKCS11,
    client_library,
    python_pkcs11,
    server_address,
    softhsm_variables,
)
from tests.support.node.hsm.member_processes import member_processes

LEFT_OUT = ("--ignore=tests/test_dh.py", "--ignore=tests/test_dsa.py", "-k", "not test_set_pin and not test_init_pin")
"""Finite-field keys take SoftHSM2 minutes, and the other two tests change the PIN."""
DIFFERENCES = {
    "DES or DSA": r"^test_des\.|_dsa$",
    "extractable keys": r"\.test_(key_wrap|digest_key)",
    "GCM with an IV of zeros or a short tag": r"gcm_test_vector|custom_tag_length",
    "RSA-512 or P-192": r"\.test_(verify_certificate_rsa|derive_key)$",
    "CKA_ALWAYS_AUTHENTICATE": r"_with_reauthentication$",
    "C_SeedRandom": r"\.test_seed_random$",
}
"""The reasons why a test may pass with SoftHSM2 behind p11-kit and not here, with patterns for the tests' names.

More tests pass with SoftHSM2 loaded directly. They need a mechanism that p11-kit removes (derivation by encryption,
EdDSA or AES key wrap), read an empty attribute, or run only if the library's file is named like SoftHSM2's.
"""


def unpack_suite(directory):
    """Unpacks only the tests, so that they import the installed package. Raises their RSA keys to 2048 bits."""
    [archive] = PYTHON_PKCS11.glob("*.tar.gz")
    (directory / "tests").mkdir(parents=True)
    with tarfile.open(archive) as source:
        for member in source:
            if found := re.fullmatch(r"[^/]+/(tests/\w+\.py)", member.name):
                code = source.extractfile(member).read().decode()
                code = re.sub(r"(?<=RSA, )1024|1024(?=, self\.\w+\.key_length)", "2048", code)
                (directory / found[1]).write_text(code)


def run_suite(directory, module, variables):
    """Returns the names of the tests that passed, and the number of tests."""
    unpack_suite(directory)
    variables = variables | {
        "PATH": "/usr/bin",
        "PKCS11_MODULE": module,
        "PKCS11_TOKEN_LABEL": "alice",
        "PKCS11_TOKEN_PIN": PIN,
    }
    command = [python_pkcs11(), "-m", "pytest", "--tb=short", "--junitxml=report.xml", "tests", *LEFT_OUT]
    with (directory / "output").open("wb") as file:
        subprocess.run(command, cwd=directory, env=variables, stdout=file, stderr=file, timeout=900, check=False)
    cases = list(ElementTree.parse(directory / "report.xml").iter("testcase"))
    return {f"{case.get('classname').split('.')[1]}.{case.get('name')}" for case in cases if not len(case)}, len(cases)


@pytest.mark.timeout(2_000)
def test_each_difference_from_softhsm_has_a_known_reason(tmp_path):
    p11_kit = client_library("0.26")
    direct, total = run_suite(tmp_path / "direct", str(softhsm.library()), softhsm_variables(tmp_path / "one", "0.26"))
    theirs, _ = run_suite(tmp_path / "theirs", p11_kit, softhsm_variables(tmp_path / "two", "0.26"))
    with member_processes(tmp_path) as members:
        for option in UserOption:
            members.set_option("alice", option)
        address = server_address(members.cluster.credentials("alice"))
        ours, _ = run_suite(tmp_path / "ours", p11_kit, {"P11_KIT_SERVER_ADDRESS": address})
    reasons = {
        name: next((reason for reason, pattern in DIFFERENCES.items() if re.search(pattern, name)), None)
        for name in sorted(theirs - ours)
    }
    print(f"\n{len(ours)} of {total} pass, and {len(theirs)} with SoftHSM2, and {len(direct)} with it alone")
    print(f"only with SoftHSM2 alone: {sorted(direct - theirs - ours)}")
    print(f"only here: {sorted(ours - theirs)}; only with SoftHSM2: {dict(Counter(reasons.values()))}")
    assert [name for name, reason in reasons.items() if reason is None] == []
