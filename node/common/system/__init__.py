"""The production environment of a node: clocks, random bytes, files, sockets, child processes and resource limits."""
