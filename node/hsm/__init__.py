"""An HSM node: a process that holds one tenant's keys in a token, for custom key stores and KMIP clients.

It isn't a member of a region, and shares only lower-level code with KMS nodes. In this package, a *member* is a node of
the HSM cluster, and the *officer* is the tenant's administrator of that cluster, who holds the tenant's CA key.

The layers, highest first (`.importlinter` has the contracts):

    officer/                    the officer's side
    run, server, commands       the member's server
    kmip/, custody/, applications/, users, keys, membership
                                its request handlers; `custody/` also has formats that both sides use
    state/                      a member's stored state and its replication
    tenant, config              the tenant's CA and the node's settings
    token/                      the devices that hold keys
"""
