"""Requests and responses of the operations that administer the region itself.

They exist only in the native API, have no AWS equivalent, and need an operator's access key. Fields are named and
encoded like those in operations.py.

Each subject has a module. Programs import all types from this package.
"""

# ruff: noqa: F403

from keycluster.cluster.wire.admin.account_lifecycle import *
from keycluster.cluster.wire.admin.accounts import *
from keycluster.cluster.wire.admin.audit import *
from keycluster.cluster.wire.admin.backups import *
from keycluster.cluster.wire.admin.clock import *
from keycluster.cluster.wire.admin.copies import *
from keycluster.cluster.wire.admin.fields import *
from keycluster.cluster.wire.admin.grant_origins import *
from keycluster.cluster.wire.admin.issuers import *
from keycluster.cluster.wire.admin.links import *
from keycluster.cluster.wire.admin.members import *
from keycluster.cluster.wire.admin.operators import *
from keycluster.cluster.wire.admin.replicas import *
from keycluster.cluster.wire.admin.restores import *
from keycluster.cluster.wire.admin.rotation import *
from keycluster.cluster.wire.admin.status import *
from keycluster.cluster.wire.admin.thefts import *
