"""Request servers in processes of their own, so that a node uses several cores (docs/decisions/request-servers.md).

In the member's process:

- `pool`: all of them. It lends them the member's lease, and has them follow each commit of the state
- `supervised`: one of them, which is started, watched, and killed if it hangs
- `asked`: carries out what they ask of the member

In each of the others:

- `run`: wires the request server
- `lent_consensus`: its state and its lease
- `asking`: what it asks of the member

Between them: `board`, in shared memory, and `messages` over a `link`.
"""
