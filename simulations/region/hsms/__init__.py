"""A tenant's HSM nodes next to a simulated region, and the custom key store that uses them.

key_store.py  a run's key store: created before the clients start, and checked after recovery
cluster.py    creates the HSM cluster, replaces members and registers them with the region
faults.py     the faults of its members during a run
machine.py    one member's machine: its disk, its clock and at most one process
"""
