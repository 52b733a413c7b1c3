"""The processes of both servers: privileges, logging, unsealing, signals and exit statuses. `node/main.py` starts them.

`kms`, `request_server` and `hsm` each run one kind of process. The other modules import neither kind of node.
"""
