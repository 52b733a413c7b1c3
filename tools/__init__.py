"""The tools of `make api`, `make docs`, `make package` and `make release`. They aren't installed with the package.

describe_api.py      converts botocore's API models to kms_api.txt, iam_api.txt and sts_api.txt
api.py               the model of an API, and the format of those files
python_types.py      maps AWS's field names and types to Python's
generate.py          runs the generators below
wire_types.py        cluster/wire/operations.py, iam.py and sts.py: requests and responses
client_methods.py    client/operations.py, iam.py and sts.py: one method per operation
sync_methods.py      client/sync_operations.py: the blocking methods
client_reference.py  docs/reference/client.md
docs_page.py         docs/reference/api.md
settings_page.py     docs/reference/configuration.md
metrics_table.py     docs/reference/metrics.md
checks_page.py       docs/reference/checks.md
cli_reference.py     docs/reference/cli.md
binaries.py          replaces bytes in the programs and libraries of others
python_runtime.py    lays out the pinned Python
tree.py              adds Keycluster and its libraries, which gives the self-contained tree
package.py           packs the tree as a tarball and as a Debian package
sbom.py              lists the content of a tree
release.py           builds all files of a release, reproducibly
"""
