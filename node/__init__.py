"""The code that runs on a node of a region. `run.py` wires it up.

Layers, highest first. Each depends only on those below it:

    run                            connects the two halves and runs them
    monitoring                     health checks and metrics
    processes · services           additional request server processes · services that run once per node
    member · request_server        the Raft member · the half that serves requests
    api · maintenance              both APIs, up to dispatch · scheduled deletions and rotations
    policy_precheck                stored policies that exceed this release's budget, during an upgrade
    operations                     a handler for each operation, and the caches that handlers use
    audit · membership             the audit gate that every response passes · founding, joining and leaving
    consensus                      Raft on a real clock, disk and network, behind one interface
    system · data_directory        the machine's clocks, files, sockets and kernel · the node's files
    identity                       the node's secrets and certificates
    config
"""
