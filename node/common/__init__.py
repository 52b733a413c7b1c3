"""The code that KMS nodes and HSM nodes share. It imports neither kind of node.

daemon/           a server's process: privileges, logging, unsealing, signals and exit statuses
monitoring/       the monitoring port
hsm_protocol/     the client of an HSM node, signed records and the CA chain
storage/          the daily work on databases, and the retention of audit records
pkcs11/           the bindings of a PKCS #11 module
system/           the real clock, entropy, files, sockets and processes
object_stores/    directories and S3 buckets
identity/         certificates and recovery keys
seals/            the sealed file with a node's secrets, and the seals that open it
settings/         the settings that both configurations have
concurrency/      supervised actors and quotas
http.py           an HTTP server's protocol
server_limits.py  a server's limits on connections, requests and time
"""
