"""What developers run by hand; none of it is installed. `make api` generates code and docs from AWS's API model:

describe_api.py    botocore's model of AWS KMS -> kms_api.txt
kms_api.txt        the facts of that model: operations, types and their constraints
generate.py        kms_api.txt and the catalogue of operations -> the three files below
wire_types.py      cluster/wire/operations.py: requests and responses
client_methods.py  client/operations.py: one method per operation
docs_page.py       docs/api.md: what is served, and what is not
api.py             the model as these modules see it, and the text form of kms_api.txt
"""
