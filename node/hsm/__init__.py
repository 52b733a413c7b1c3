"""An HSM node: a process that holds one tenant's keys in a token, for custom key stores and KMIP clients.

It isn't a member of a region, and shares only lower-level code with KMS nodes. In this package, a *member* is a node of
the HSM cluster, and the *officer* is the tenant's administrator of that cluster, who holds the tenant's CA key.
"""
