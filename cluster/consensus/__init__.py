"""One member's part in consensus, built on `raft` and `leases`. It does no I/O: `node/kms/upkeep/consensus/` drives it.

replica.py           Raft, leases, acknowledgements and cluster time together
replica_config.py    its parameters
replica_ready.py     its outputs
group_commit.py      merges its writes into one transaction
pending.py           proposals and reads that wait for other nodes
history.py           the comparison of the members' histories, which detects voters that were rolled back
witness.py           the witness table, which detects a disk that was rolled back
acknowledgements.py  keeps that table up to date
divergence.py        decides which member stops if states differ
apply_voting.py      the vote on a command that failed in `apply`
membership.py        the placement of voters in AZs
peer_messages.py     all messages between members, and their codec
"""
