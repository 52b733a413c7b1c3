"""When `doctor` says "fit", the site survives a power cut and the loss of all nodes.

The nightly runs three of the slips, chosen by the commit. `KEYCLUSTER_TESTS=full` runs all.
"""

import json
import re
from random import Random

import pytest

from keycluster.node.common.system.commit import running_commit
from tests.support.full import FULL
from tests.support.site.page import PAGES
from tests.support.site.slips import SLIPS

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(1_800)]

NAMES = list(SLIPS)
CHOSEN = Random(running_commit() or "").sample(NAMES, 3)


@pytest.mark.parametrize("name", NAMES if FULL else CHOSEN)
def test_doctor_names_the_slip_or_the_site_survives(site, name):
    slip = SLIPS[name]
    if slip.prepare is not None:
        slip.prepare(site)
        site.until_fit()
    site.make_keys(5)
    slip.apply(site)
    findings = "\n".join(f"{check}: {problems}" for check, problems in site.doctor().items())
    print(findings or "doctor says fit")
    if findings:
        assert slip.named, findings
        assert re.search(slip.named, findings), findings
    elif slip.unchecked:
        assert slip.unchecked in PAGES["monitoring"].partition("### What doctor doesn't check")[2]
    else:
        site.cold_start()
        site.until_fit()
        site.check_application()
        site.restore()
        site.check_application()


@pytest.mark.parametrize("directory", ["/root/shares", "/tmp/shares"])
def test_doctor_names_shares_that_the_nodes_sandbox_hides(site, directory):
    """Release 0.6.0 could leave them during the installation, and recorded their place."""
    site.lose("abc")
    machine, doctor = site.add("d"), "! keycluster doctor --endpoints region.json"
    seal = "--seal key-file --accept-risk seal-on-data-disk"
    machine.run(f"keycluster setup --new-region other --az a {seal} --no-bucket --json")
    parent = directory.rpartition("/")[0]
    inode = int(machine.run(f"mkdir {directory}; touch {directory}/share-1.txt; stat --format=%i {parent}"))
    record = json.dumps({"directory": directory, "names": ["share-1.txt"], "ancestor": parent, "ancestor_inode": inode})
    machine.run(f"echo '{record}' > /etc/keycluster/node.shares; chown keycluster /etc/keycluster/node.shares")
    machine.run("keycluster setup")
    assert f"recovery shares in {directory}" in machine.run(doctor)
    machine.run(f"rm -r {directory}; keycluster setup")
    assert "recovery shares in" not in machine.run(doctor)
