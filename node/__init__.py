"""The two servers: `kms/` is a node of a region, and `hsm/` is a node of an HSM cluster.

Neither server imports the other. `common/` has the code that they share, and `main.py` has their entry points.
"""

import sys

from keycluster.node.former_names import FormerNames

sys.meta_path.append(FormerNames())
