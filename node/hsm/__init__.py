"""An HSM node: a process that holds one tenant's keys in a token, for custom key stores and KMIP clients.

It isn't a member of a region, and shares only `node/common/` with KMS nodes.

The terms of this package, `keycluster/officer/`, `node/common/hsm_protocol/` and `cluster/wire/hsm*.py`:

    member              a node of the HSM cluster
    officer             the tenant's administrator of the cluster, who holds the tenant's CA key
    tenant directory    the officer's files, including that key
    token               a member's key storage: a PKCS #11 device, or encrypted files
    masking key         a key under which the cluster's other keys are wrapped, for other members and for backups
    recovery key        the key pair to which backups are encrypted
    crypto user         the identity under which an application owns and uses keys, its *application keys*
    rotation            replaces the CA, the masking keys and the recovery key, and begins a numbered *generation*
    withdraw            to stop using a record after a rotation, because an attacker with the old CA may have made it
    set aside           to keep a withdrawn record on disk, without effect, for the officer to review

The layers, highest first (`.importlinter` has the contracts):

    daemon, monitoring/         the process and its monitoring port
    run, server, commands       the member's server
    kmip/, custody/, applications/, users, keys, membership
                                its request handlers; `custody/` also has formats that both sides use
    state/                      a member's stored state and its replication
    tenant, config              the tenant's CA and the node's settings
    token/                      the devices that hold keys
"""
