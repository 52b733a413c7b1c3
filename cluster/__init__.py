"""The core that all programs share: the replicated state, consensus, keys, and the wire and disk formats.

    state_machine/   applies committed commands to the rows
    authorisation/   authorises a request; its `analysis/` finds who can use a key
    schema/          the rows, the commands in the log, and one declaration for each operation
    policies/        parses policies, and evaluates them as AWS does
    crypto/          the key hierarchy, ciphertexts, import tokens and key pairs
    wire/            the formats between client and node: frames, requests, responses and errors

Consensus is a separate stack, without I/O:

    consensus/       one member's replica, which combines Raft and leases, and detects rollbacks and divergence
    leases/          serving leases
    raft/            Raft

`store/` holds the log and the applied state, in SQLite.
"""
