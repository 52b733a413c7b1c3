"""One parser decides what an ARN is, so that callers agree on malformed ones."""

import pytest

from keycluster.cluster.wire.arn import Arn, account_of, resource_of


def test_only_the_resource_may_contain_colons():
    arn = Arn.of("arn:aws:iam::123456789012:role/a:b/app")
    assert (*arn, arn.kind, arn.name) == ("aws", "iam", "", "123456789012", "role/a:b/app", "role", "app")


@pytest.mark.parametrize("text", ["", "*", "alias/a", "arn:aws:iam::123456789012", "ARN:aws:iam::123456789012:root"])
def test_other_text_has_no_parts(text):
    assert (Arn.parse(text), account_of(text), resource_of(text)) == (None, "", text)
    with pytest.raises(ValueError, match="is not an ARN"):
        Arn.of(text)
