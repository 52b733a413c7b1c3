"""One function for each operation, by subject. Each module lists its own in `HANDLERS` or `OPERATOR_HANDLERS`.

A read's response is sent once every serving node has applied the state that it read (rule L10). A write's handler
returns the body of a command, and applying the command gives the response.

Handlers reject requests that are invalid regardless of the state, before anything reaches the log: invalid windows,
tags and policies, and features that this region doesn't support. Everything that depends on state is left to `apply`,
which authorises and decides in log order. Ids, backing keys and nonces are generated here, so that `apply` is
deterministic.
"""
