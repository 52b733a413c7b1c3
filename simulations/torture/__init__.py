"""Fault injection for real processes. The nodes of a `keycluster dev` region are killed, paused and partitioned while
clients use it, and the simulators' checkers then examine the clients' history.

directory.py      checks that a directory is safe to use, so that a running region is never touched
links.py          TCP proxies between all programs, which cut, delay, stall and reset connections
node_main.py      runs `keycluster node run` with its own source address, by which the proxies recognise it
processes.py      starts, kills, stops and pauses node processes
region.py         a region's directory and processes, and the proxies in front of them
store.py          the object store of the audit trail, with occasional outages
status_poller.py  polls the nodes to see which one leads and which ones serve
nemesis.py        injects a schedule of faults
clients.py        clients that run the simulators' workload
load.py           clients that encrypt as fast as they can
audit_check.py    checks that each response that a client received has an audit record
records.py        reads the audit records of a stopped region
finish.py         checks that the region recovers once the faults stop
run.py            one run, from a spec to a report
"""
