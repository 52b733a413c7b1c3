"""The implementations of `ObjectStore`, which hold the audit trail, the archive and backups.

directory_store.py    a local directory
directory_archive.py  a directory that all nodes share, for the archive and for HSM backups
bucket.py             a bucket in S3 or an S3-compatible store
bucket_versions.py    a versioned bucket, read as if nothing had been deleted or overwritten
s3_client.py          the requests to a bucket
s3_route.py           a bucket's URL and proxy
tls_proxy.py          HTTPS through an `https://` proxy

Buckets need the extra `s3`, so their modules are imported only when one is opened.
"""
