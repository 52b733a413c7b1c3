"""What one node of a region runs. `run.py` wires it.

What builds on what, highest first:

    run                            joins the two halves and runs them
    monitoring                     what monitoring systems see of both
    processes · duties             more request servers, in processes of their own · what is done once for all of them
    member · request_server        what takes part in the region · what answers callers
    api · maintenance              both APIs, up to dispatch · deletions and rotations that are due
    operations                     a handler for each operation, and the keys that it takes
    audit · membership             the gate that every answer passes · founding, joining, leaving
    consensus                      Raft on a real clock, disk and network, behind one interface
    system · data_folder           this machine's clocks, files, sockets and kernel · what a node keeps
    identity                       the node's secrets and certificates
    config
"""
