"""An auditor's read of an account that may not exist would pass for an all-clear."""

import pytest

from keycluster.cluster.authorisation.scopes import check_auditable
from keycluster.cluster.wire.errors import NotFoundException
from tests.support.identity_machine import IdentityMachine


def test_a_mistyped_account_is_rejected():
    with pytest.raises(NotFoundException):
        check_auditable(IdentityMachine().state, "999999999999")
