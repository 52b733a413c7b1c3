"""The client with which an application uses its keys in an HSM cluster (docs/hsm/applications.md).

client.py       HsmClient: one method per operation, and failover between members
connection.py   one blocking TLS connection to a member
credentials.py  the credentials file: a crypto user's certificate, the cluster's CA and the members
signing.py      signatures and CSRs in standard formats
wrapping.py     wraps a key for import

The PKCS #11 library starts one process per application, so imports are kept light: only the last two modules import
`cryptography`, and nothing here imports an event loop.
"""
