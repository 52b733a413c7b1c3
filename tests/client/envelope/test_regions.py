"""Which regions are asked to decrypt a data key, for which key, and in which order."""

from keycluster.client.envelope.regions import OUTAGE_SECONDS, RegionList, are_related


def arn(region, key="mrk-1", account="123456789012"):
    return f"arn:aws:kms:{region}:{account}:key/{key}"


def test_only_the_region_of_a_multi_region_key_may_differ():
    assert are_related(arn("a"), arn("b"))
    for other in (arn("b", "mrk-2"), arn("b", account="2"), arn("b").replace(":aws:", ":aws-cn:"), "mrk-1"):
        assert not are_related(arn("a"), other)
    assert not are_related(arn("a", "1"), arn("b", "1"))


def test_a_single_region_key_is_asked_for_in_one_region():
    regions = RegionList({"a": None, "b": None})
    assert [regions.arn_to_ask(name, arn("c")) for name in "ab"] == [arn("a"), arn("b")]
    assert [regions.arn_to_ask(name, arn("b", "1")) for name in "ab"] == [None, arn("b", "1")]
    assert [regions.arn_to_ask(name, arn("c", "1")) for name in "ab"] == [arn("c", "1"), None]


def test_a_region_that_was_down_is_tried_last_for_a_while():
    clock = [0.0]
    regions = RegionList(dict.fromkeys("abc"), now=lambda: clock[0])
    regions.note_outage("a")
    assert [name for name, _ in regions.in_order()] == ["b", "c", "a"]
    clock[0] += OUTAGE_SECONDS
    assert [name for name, _ in regions.in_order()] == ["a", "b", "c"]


def test_only_a_listed_regions_alias_arn_stands_for_the_others():
    regions, arn = RegionList({"a": None, "b": None}), "arn:aws:kms:{}:123456789012:alias/x".format
    assert [regions.alias_to_ask("b", one) for one in (arn("a"), arn("c"), "alias/x")] == [
        arn("b"),
        arn("c"),
        "alias/x",
    ]
