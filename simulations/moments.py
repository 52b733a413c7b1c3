"""Coverage marks for rare situations that no single node can observe, such as two failures that overlap.

The simulators hit these marks themselves, in `core/world.py` and in `region/`.
"""

from typing import Final

from keycluster.cluster.marks import Mark

CHANGE_OUTLIVES_LEASE: Final = Mark("a lease ends while a change waits at the node")
READ_OUTLIVES_LEASE: Final = Mark("a lease ends while a read waits at the node")
SECOND_VOTER_FAILS: Final = Mark("a second voter fails while members change")
FOR_FORMER_PROCESS: Final = Mark("an answer comes for the node's former process", within=("core",))
RESTORE_REPLAYED: Final = Mark("a restored region replays its tenants' restrictions", within=("region",))
REVOKED_SESSION_CALLS: Final = Mark("a machine calls after its certificate's session was revoked", within=("region",))
DISABLED_MATERIAL_REFUSED: Final = Mark("a call is refused for disabled material", within=("region", "linked"))
