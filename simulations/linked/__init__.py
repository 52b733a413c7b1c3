"""The simulator of two linked regions with multi-Region keys. Each region is one of `simulations/region/`.

run.py       one run, from a seed to a report
pair.py      the two regions, and their operators' actions
faults.py    faults of the link, and faults that wait for a step of replication
watch.py     invariants across both regions' states, checked at each write
workload.py  the clients and the checks of their responses, which also run against real processes
"""
