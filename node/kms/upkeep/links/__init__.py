"""Links to other regions (docs/internals/decisions/region-links.md).

    supervisor    on the leader, one task for each link: pings, fetching missed writes, replication
    channel       sends requests to the other region;  server  responds to them on the native port
    protocol      the signed messages of a connection;  peer_reports  exchanges accounts and addresses
    keys          a link's private keys, and the wrapping of key material
    offers        the documents (public keys, accounts, addresses) that operators exchange to link two regions

The payloads are opaque here. `interface.py` defines the two components that produce and consume them.
"""
