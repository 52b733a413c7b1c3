"""Raft consensus among a region's members, as a state machine without I/O.

Start with `core.RaftCore`. Its interface uses:

- `messages`: the formats of log entries, hard state and Raft messages
- `ready.Ready`: the work that the core hands to its driver
- `config.RaftConfig`: timeouts and limits
- `errors`: the errors with which the core rejects a call
- `log.LogReader`: the interface that a log store must provide

Nothing here imports anything that waits, reads a clock or draws a random number.
"""
