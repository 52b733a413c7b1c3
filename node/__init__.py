"""The code that runs on a node of a region. `run.py` wires it up.

Layers, highest first. Each depends only on those below it:

    main                           the entry points of KMS nodes and HSM nodes
    daemon                         their processes: privileges, logging, unsealing and signals
    run                            connects the two halves and runs them
    monitoring                     health checks and metrics
    processes · services           additional request server processes · services that run once per node
    member · request_server        the Raft member · the half that serves requests
    api · status                   both APIs, up to dispatch · warnings for the operator
    operations                     a handler for each operation, their caches, and scheduled deletions and rotations
    audit · membership             the audit gate that every response passes · founding, joining and leaving
    consensus                      Raft on a real clock, disk and network, behind one interface
    storage                        the node's files
    system                         the machine's clocks, files, sockets and kernel
    identity                       the node's secrets and certificates
    config                         a KMS node's configuration
    settings · concurrency         settings that HSM nodes have too · actors and quotas
"""
