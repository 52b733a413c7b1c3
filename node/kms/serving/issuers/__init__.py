"""OIDC discovery: keeps the keys of identity token issuers current (docs/access/pods-and-ci.md).

`https.py` downloads a document, and `discovery.py` finds an issuer's keys with it. `fetcher.py` does that on the
leader and replicates the result. `refresh.py` lets any request server ask for a fetch.
"""
