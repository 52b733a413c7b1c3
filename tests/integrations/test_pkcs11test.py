"""google/pkcs11test against the library, and against SoftHSM2 through the same p11-kit (reference/pkcs11.md)."""

import re
import subprocess
from collections import Counter
from pathlib import Path

import pytest

from tests.support.integrations.pkcs11 import PIN, client_library, server_address, softhsm_variables
from tests.support.node.hsm.member_processes import member_processes
from tests.support.programs import program

DIFFERENCES = {
    "unsupported mechanisms, or a secret key without a login": (
        r"^(Ciphers|Duals|HMACs)/|\.(DigestKey|Tookan|SetLatchingAttribute|\w+TestVectors|CreateSecretKeyAttributes)"
        r"|\.(WrapUnwrap|WrapInvalid|UnwrapInvalid|GenerateKeyInvalid)$"
    ),
    "1024-bit RSA keys": (
        r"^Signatures/|^KeyPairTest\.|\.(CreateKeyPairObjects|SignVerifyRecover|AsymmetricTokenKeyPair|ExtractKeys"
        r"|FindObjectSubset|PublicExponent4Bytes|GenerateKeyPairInvalid)$"
    ),
    "no security officer": r"^RWSOSessionTest\.|SOLogin",
    "a PIN without a user": r"\.UserLoginWrongPIN$",
    "a null pointer": r"\.FindObjectInvalid$",
}
"""The reasons for which a test may pass with SoftHSM2 and fail here, with patterns for the tests' names."""


def run_suite(version, variables, log):
    """Returns the names of the tests that passed, and the number of tests."""
    library = Path(client_library(version))
    command = [program("pkcs11test"), "-m", library.name, "-l", library.parent, "-S", "0", "-u", PIN, "-o", "sososo"]
    with log.open("wb") as file:
        subprocess.run(command, env=variables, stdout=file, stderr=subprocess.STDOUT, timeout=1_500, check=False)
    output = log.read_text(errors="replace")
    total = re.search(r"(\d+) tests from \d+ test suites ran", output)
    assert total, output[-2_000:]
    return set(re.findall(r"\[ +OK \] (\S+)", output)), int(total[1])


@pytest.mark.timeout(3_200)
@pytest.mark.parametrize("version", ["0.24", "0.26"])
def test_each_difference_from_softhsm_has_a_known_reason(tmp_path, version):
    theirs, total = run_suite(version, softhsm_variables(tmp_path / "softhsm", version), tmp_path / "softhsm.log")
    with member_processes(tmp_path) as members:
        variables = {"P11_KIT_SERVER_ADDRESS": server_address(members.cluster.credentials("alice"))}
        ours, _ = run_suite(version, variables, tmp_path / "keycluster.log")
    reasons = {
        name: next((reason for reason, pattern in DIFFERENCES.items() if re.search(pattern, name)), None)
        for name in sorted(theirs - ours)
    }
    print(f"\np11-kit {version}: {len(ours)} of {total} pass, and {len(theirs)} with SoftHSM2")
    print(f"only here: {len(ours - theirs)}; only with SoftHSM2: {dict(Counter(reasons.values()))}")
    assert [name for name, reason in reasons.items() if reason is None] == []
