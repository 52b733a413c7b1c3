"""A KMS node: a member of a region, which serves the native API and the AWS API.

    serving/     the request path: both APIs, dispatch and the handlers
    audit/       the audit trail: the gate that every response passes, the spool and the delivery
    upkeep/      the region's upkeep: consensus, membership, rotation, backups and links
    startup/     the checks of the node's next start
    monitoring/  health checks and metrics
    processes/   further request servers, each in its own process

`daemon.py` opens the node's seal and handles signals. `run.py` then connects the node's two halves, `member.py` and
`request_server.py`, and the `services.py` that run once for all request servers.
"""
