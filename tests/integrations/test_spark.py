"""The manual's SQL for Spark counts a trail's records as `keycluster audit query` does."""

import json
import re
import shutil
from collections import Counter

import pytest

from tests.support.integrations.recipes import workstation
from tests.support.paths import TESTS
from tests.support.programs import prefix_of
from tests.support.region.dev_region import HOST

PAGE = TESTS.parent / "docs/reference/audit-search.md"
ALL_RECORDS = "SELECT eventName, count(DISTINCT eventID) FROM trail GROUP BY eventName;"
RUN_SQL = """
import json
from pyspark.sql import SparkSession

spark = SparkSession.builder.master("local[1]").config("spark.ui.enabled", "false").getOrCreate()
results = [dict(spark.sql(statement).collect()) for statement in open("trail.sql").read().split(";")[:-1]]
with open("results.json", "w") as output:
    json.dump(results, output)
"""


def make_calls(shell):
    key = shell.boto3("kms").create_key()["KeyMetadata"]["KeyId"]
    for node, table in enumerate(("customers", "orders", "customers")):
        kms, context = shell.boto3("kms", node=node), {"table": table}
        for _ in range(10):
            blob = kms.encrypt(KeyId=key, Plaintext=b"row", EncryptionContext=context)["CiphertextBlob"]
        kms.decrypt(CiphertextBlob=blob, EncryptionContext=context)
        with pytest.raises(kms.exceptions.InvalidCiphertextException):
            kms.decrypt(CiphertextBlob=blob)


@pytest.mark.timeout(600)
def test_spark_gives_the_counts_of_audit_query(tmp_path):
    recipe = re.search(r"### Spark\n.*?```sql\n(.*?)```", PAGE.read_text(), re.DOTALL)[1]
    with workstation(tmp_path, "java", options=("--nodes", "3")) as shell:
        make_calls(shell)
        shell.region.stop()  # Delivers every record, and keeps the trail from growing between the two counts.
        trail = tmp_path / "my-region/objects"
        for path in list(trail.glob("AWSLogs/*/CloudTrail/**/*.json.gz")):  # As if each file were redelivered.
            shutil.copy(path, path.with_name(path.name.replace(".json", "B.json")))
        shell.save({"trail.sql": recipe.replace("s3a://BUCKET", trail.as_uri()) + ALL_RECORDS, "run.py": RUN_SQL})
        shell.run(f"PATH={prefix_of('pyspark')}/bin:$PATH SPARK_LOCAL_IP={HOST} python run.py")
        shell.run("keycluster audit query my-region --json > records.jsonl")
    records = [json.loads(line) for line in (tmp_path / "records.jsonl").read_text().splitlines()]
    *_, of_customers, of_all = json.loads((tmp_path / "results.json").read_text())
    assert of_customers == {"Encrypt": 20, "Decrypt": 2}
    assert of_all == Counter(record["eventName"] for record in records)
