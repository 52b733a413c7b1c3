"""Runs request servers in separate processes, so that a node can use several cores (decisions/request-servers.md).

In the member process (the node's main process, which runs Raft):

- `pool`: manages all request server processes, lends them the member's lease, and makes them follow each state commit
- `supervised`: starts and monitors one process, and kills it if it hangs
- `rpc_server`: handles their RPCs to the member

In each request server process:

- `run`: wires up the request server
- `consensus_proxy`: its view of the state, and its lease
- `rpc_client`: sends its RPCs to the member

The processes communicate through shared memory (`shared_memory`) and by sending `messages` over a `link`.
"""
