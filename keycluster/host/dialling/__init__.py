"""Name resolution, proxy and TLS settings for the real connections of nodes, clients and the console.

- `resolver`: the process's one resolver, which tolerates slow and dead name servers
- `trio_resolver`: makes trio, and the libraries on top of it, use that resolver
- `clock`: a clock for timeouts that an application's tests don't freeze
- `threads`: threads and waits that also work under gevent
- `proxy`: the proxy for outgoing HTTPS
- `trust`: the verification of other people's servers
"""
