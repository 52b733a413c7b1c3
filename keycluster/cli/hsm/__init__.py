"""Commands for dedicated HSMs and custom key stores.

A *member* is an HSM node of a cluster. The *officer* administers the cluster, with the *tenant directory*, which holds
its CA. *Masking keys* wrap the cluster's keys for other members and for backups. The *recovery key* decrypts backups.
"""
