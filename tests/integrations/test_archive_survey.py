"""The evidence of an erasure counts the old versions that a real bucket keeps (account rule A7)."""

import pytest

from keycluster.cluster.environment import Bucket, ObjectStoreFailed
from keycluster.cluster.schema.region.archive import ArchivedSegment, ArchivedSnapshot, region_prefix
from keycluster.node.common.object_stores.version_listing import VersionListing
from keycluster.node.common.system.environment import open_bucket
from keycluster.node.kms.upkeep.archive import names
from keycluster.node.kms.upkeep.archive.survey import Survey, survey_archive
from tests.support.integrations.minio import minio_server, use_variables

DIRECTORY = region_prefix("us-east-1", "0" * 32)
OLD, CURRENT = (f"2027010{day}T000000Z-{'0' * 16}" for day in (1, 2))
FIRST, NEWEST = (ArchivedSnapshot("a" * 16, index, 1, 0) for index in (10, 50))


@pytest.mark.parametrize("is_versioned", [True, False])
async def test_deleted_objects_count_as_long_as_the_bucket_has_their_versions(tmp_path, monkeypatch, is_versioned):
    def put(timeline, name):
        minio.s3.put_object(Bucket="kms", Key=(key := f"archive/{DIRECTORY}{timeline}/{name}"), Body=b"x")
        return key

    async def survey(variables):
        use_variables(monkeypatch, variables)
        return await survey_archive(open_bucket(Bucket("kms", "archive")), DIRECTORY, CURRENT, NEWEST)

    with minio_server(tmp_path, "kms") as minio:
        if is_versioned:
            minio.s3.put_bucket_versioning(Bucket="kms", VersioningConfiguration={"Status": "Enabled"})
        put(CURRENT, names.part_name(names.SnapshotPart(NEWEST, 1, 1)))
        deleted = [
            put(OLD, names.part_name(names.SnapshotPart(FIRST, 1, 1))),
            put(CURRENT, names.segment_name(ArchivedSegment("b" * 16, "a" * 16, 21, 30))),
        ]
        assert (await survey(minio.variables)).visible == {OLD: 10, CURRENT: 20}
        for key in deleted:
            minio.s3.delete_object(Bucket="kms", Key=key)
        pruned = {CURRENT: 50}
        assert await survey(minio.variables) == Survey(pruned, {OLD: 10, CURRENT: 20} if is_versioned else pruned)

        async def fail(*_arguments):
            raise failure

        failure = ObjectStoreFailed("refused")

        with monkeypatch.context() as patch:
            patch.setattr(VersionListing, "_page", fail)
            assert (await survey(minio.variables)).versions_failure == ("refused" if is_versioned else None)
            failure.is_denied = True  # Versioning may have been suspended since.
            assert (await survey(minio.variables)).versions_failure == "refused"

        for version in minio.s3.list_object_versions(Bucket="kms")["Versions"]:
            if version["Key"] in deleted:
                minio.s3.delete_object(Bucket="kms", Key=version["Key"], VersionId=version["VersionId"])
        assert await survey(minio.variables) == Survey(pruned, pruned)
