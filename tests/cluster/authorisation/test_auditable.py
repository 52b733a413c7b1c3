"""An auditor's read of an account that may not exist would pass for an all-clear."""

import pytest

from keycluster.cluster.authorisation.scopes import check_auditable
from keycluster.cluster.wire.errors import AccessDeniedException, NotFoundException
from tests.support.identity_machine import IdentityMachine


@pytest.mark.parametrize(("version", "error"), [(6, AccessDeniedException), (7, NotFoundException)])
def test_a_mistyped_account_is_rejected_in_every_version(version, error):
    with pytest.raises(error):
        check_auditable(IdentityMachine(version=version).state, "999999999999")
