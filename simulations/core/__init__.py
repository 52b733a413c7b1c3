"""The core simulator: replicas (Raft, leases, cluster time) on a bare event heap. Without trio and SQLite, it is fast
enough to explore deeply.

state            a small stand-in for the key state
replica_process  one replica and its disk, from a start to a crash
machine          the machine that a member runs on, with its clock
storage          simulated disk work: writes, applying entries, snapshots
network          connectivity and delays between machines
world            the event heap, inputs and outputs; tests write scenarios with it
server           a node's request server; `served` adds one to each member
clients          clients that retry, and their history
checks/          invariants checked after each step, and after all faults have ended
faults/          injects a schedule of faults
run              one run from a seed: faults, then liveness, then quiescence
speed            measures simulated seconds per real second

The checkers examine only the changes made by a step, so a step costs the same however long the run is. Messages are
passed as objects; the region simulator tests their codec.
"""
