"""Measures P-256 signatures per second through the PKCS #11 library, beside SoftHSM2 behind p11-kit's own server."""

import os
import subprocess
from statistics import median

import pytest

from keycluster.node.hsm.token.interface import TokenKind
from tests.support.integrations.pkcs11 import PIN, build_signer, client_library, server_address, softhsm_variables
from tests.support.node.hsm.member_processes import member_processes

pytestmark = pytest.mark.skipif(not os.environ.get("KEYCLUSTER_MEASURE"), reason="a measurement: KEYCLUSTER_MEASURE=1")
THREADS, SECONDS, ROUNDS = 8, 3, 3
RATIO_MIN = 0.3


@pytest.mark.timeout(600)
@pytest.mark.parametrize("token_kind", [TokenKind.SOFTWARE, TokenKind.PKCS11])
def test_signatures_beside_softhsm(tmp_path, token_kind):
    """The members run on the same machine, and log every signature."""
    command = [build_signer(tmp_path), client_library("0.24"), PIN, str(THREADS), str(SECONDS)]
    with member_processes(tmp_path, token_kind=token_kind) as members:
        environments = {
            "Keycluster": {"P11_KIT_SERVER_ADDRESS": server_address(members.cluster.credentials("alice"))},
            "SoftHSM2": softhsm_variables(tmp_path / "softhsm", "0.24"),
        }
        rates = {name: [] for name in environments}
        for _ in range(ROUNDS):
            for name, variables in environments.items():
                rates[name].append(int(subprocess.check_output(command, env=variables)))
    ratio = median(rates["Keycluster"]) / median(rates["SoftHSM2"])
    print(f"\n{token_kind} tokens, {THREADS} threads, signatures per second: {rates}, ratio of medians {ratio:.2f}")
    assert ratio >= RATIO_MIN
