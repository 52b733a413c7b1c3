"""The region simulator: whole nodes running the product's own code on simulated clocks, disks, networks and processes.

run.py        one run, from a seed to a report
finish.py     the end of a run: liveness and quiescence
workload.py   the run's clients, implemented in clients.py and aws_client.py
faults/       injects a schedule of faults
checks/       invariants inside the nodes, checked at each step and at the end
template.py   prebuilt regions that are ready to start
hsms/         a tenant's HSM nodes, and a custom key store on them
region.py     the machines, and an operator's actions on them
node.py       one machine: its disk, its clock and the node that runs on it
environment/  the simulated environment: clocks, randomness, network, processes, and a deterministic trio
"""
