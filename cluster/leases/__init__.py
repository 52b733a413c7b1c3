"""Serving leases: which members may serve, and when a write may be acknowledged (design.md, "Serving leases", L1-L10).

Invariant (contract 2): once the leader has acknowledged a write, every member that may serve has applied it. This makes
local reads linearizable. The leader grants each member a lease: permission to serve for a time L. It acknowledges a
write only when every member that may still hold a lease has applied it. Clocks need not agree, only run at about the
same rate.

- `messages`: the lease messages between replicas
- `holder`: a member's own leases (L1 request, L3 serve)
- `grantor`: the leases that the leader has granted (L2 grant, L5 acknowledge, L6 a new leader's assumption)
- `removal`: the members that a membership change removes, and when its entry may be appended (L9)
- `leader`: the leader's side, from election to step-down (L4, L8, and when the rules above apply)
- `follower`: the follower's side: lease requests (L1) and applied-index reports (L5)
- `successor`: candidates for a leadership transfer

`cluster/consensus/replica.py` combines them with the Raft core, which enforces L7 and its part of L8. No module here
reads a clock or does I/O: `now` is the caller's monotonic clock in nanoseconds, read after the input that it comes
with.

Reports of applied indexes stay valid when the leader changes. An applied index permanently identifies one committed
entry, so "member m has applied i" stays true, and so does "every member that may serve has applied i" (the settled
index). This has two consequences:

- A new leader can use every report, whatever its term.
- A lease stays usable until it expires, even if its grantor is gone, because the new leader counts every member as a
  holder until its own election + L. A live member therefore serves without a gap during a failover. It delays a write
  only by its own lag, and a silent member delays it by at most L.
"""

from keycluster.cluster.leases.grantor import LeaseGrantor
from keycluster.cluster.leases.holder import LeaseHolder
from keycluster.cluster.leases.messages import AppliedReport, LeaseAnswer, LeaseAsk, LeaseMessage, SettledNotice

__all__ = ["AppliedReport", "LeaseAnswer", "LeaseAsk", "LeaseGrantor", "LeaseHolder", "LeaseMessage", "SettledNotice"]
