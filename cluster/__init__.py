"""A region's replicated core: consensus, stores, leases, keys, and the wire and disk formats.

The layers, lowest first:

    types, environment
    wire                  formats between client and node
    crypto                key hierarchy and ciphertexts
    schema                rows and commands
    authorisation
    state_machine         applies commands to the rows

Consensus is a separate stack, without I/O:

    raft
    leases, cluster_time
    consensus             one member: Raft, leases and acknowledgements together

`store` holds the two databases: the log and the applied state. `dialling` resolves names for nodes and clients.
"""
