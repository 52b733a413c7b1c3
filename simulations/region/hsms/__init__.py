"""A tenant's HSM nodes beside a simulated region, and the custom key store that uses them.

key_store.py  the store of a run: made before its clients begin, and looked at when all is well again
cluster.py    makes the cluster, replaces members and tells the region of them
faults.py   what befalls its members during a run
machine.py    one member's machine: its disk, its clock and at most one process
"""
