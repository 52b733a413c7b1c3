"""The one list of conditions for a node's next start.

| caller | does with the findings |
| --- | --- |
| `setup` and `config check` | prints them |
| a starting node | refuses to start after an error of `check_variables`, and logs all others |
| a running node's self-test | reports them to `status`, `doctor` and the alerts |

Seals aren't in the list, because each caller really opens the node with them, in its own way. Nor is the
installed program, which only a running node has to try (`program.py`).
"""

from collections.abc import Iterator
from typing import Final

from keycluster.node.kms.startup.addresses import check_addresses
from keycluster.node.kms.startup.files import check_certificate, check_data
from keycluster.node.kms.startup.findings import Finding, NextStart
from keycluster.node.kms.startup.service import check_mounts, check_service
from keycluster.node.kms.startup.stores import check_stores
from keycluster.node.kms.startup.units import check_units
from keycluster.node.kms.startup.variables import check_environment_file, check_variables


def _check_drop_ins(start: NextStart) -> Iterator[Finding]:
    """A running node omits the units that it can't read. `check_service` reports that for its own."""
    return (finding for finding in check_units() if start.running is None or not finding.is_skipped)


CHECKS: Final = (
    check_service,
    _check_drop_ins,
    check_mounts,
    check_environment_file,
    check_variables,
    check_addresses,
    check_data,
    check_stores,
    check_certificate,
)


def check_startup(start: NextStart) -> list[Finding]:
    """Runs all checks. The data directory needn't exist. Don't call it from an event loop. Raises OSError."""
    return [finding for check in CHECKS for finding in check(start)]
