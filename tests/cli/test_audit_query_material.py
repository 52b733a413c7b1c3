"""A search for key material finds its calls or says what it may lack, on files and at a node, with summaries or not."""

import json

import pytest

from keycluster.cli.main import main
from keycluster.client.trail_search import by_role
from keycluster.trail.lookup import paging
from keycluster.trail.reading.material_gaps import FOREIGN_TEXT, UNNAMED_TEXT
from keycluster.trail.reading.reach import UNKNOWN_MATERIAL_TEXT, UNSEEN_MATERIAL_TEXT
from keycluster.trail.reading.sources import DirectorySource
from tests.support.trail.lookup.searches import all_pages, both_ways
from tests.support.trail.reading.delivered import ACCOUNT, OTHER, arn
from tests.support.trail.reading.plain_records import add_regions_trail, event, on_key, write_files

KEY, SPARE = (arn(f"{digit * 8}-12ab-34cd-56ef-1234567890ab") for digit in "12")
OLD, NEW, UNUSED = (digit * 64 for digit in "abc")
RSA = "RSAES_OAEP_SHA_256"


def use(time, operation, materials, parameters=None, *, key=KEY, **fields):
    record = event(time, operation, parameters, resources=on_key(key), readOnly=True, **fields)
    record["additionalEventData"] |= materials
    return record


@pytest.fixture
def trail(tmp_path, monkeypatch):
    monkeypatch.setattr(paging, "WORK_MIN", 0)
    add_regions_trail(tmp_path)
    write_files(
        tmp_path,
        use("2025-12-02", "Encrypt", {"keyMaterialId": OLD}),
        use("2025-12-02", "DescribeKey", {}),
        use("2025-12-03", "Encrypt", {"keyMaterialId": NEW}, {"encryptionContext": {"keyMaterialId": OLD}}),
        use("2025-12-03", "ReEncrypt", {"sourceKeyMaterialId": OLD, "destinationKeyMaterialId": NEW}),
        event("2025-12-04", "DeleteImportedKeyMaterial", {"keyMaterialId": OLD}, resources=on_key(KEY)),
        use("2025-12-05", "Decrypt", {"keyMaterialId": OLD}, errorCode="KMSInvalidStateException"),
        use("2025-12-05", "Decrypt", {}, errorCode="AccessDenied"),
    )
    return tmp_path


def searched(trail, capsys, material, key=None):
    """Returns the operations and the warnings, on which all kinds of search must agree."""
    results = []
    for way in both_ways(trail):
        words = ["audit", "query", str(trail), "--json", "--material", material, *(["--key", key] if key else [])]
        words += ["--no-summaries"] * bool(way)
        status, printed = main(words), capsys.readouterr()
        assert status == ("incomplete: " in printed.err)
        results.append(([json.loads(line)["eventName"] for line in printed.out.splitlines()], printed.err))
        assert main([*words, "--by-role"]) == status
        printed = capsys.readouterr()
        results.append(([n for one in json.loads(printed.out) for n in one["operations"]], printed.err))
        for totals in ({}, {"group_by_caller": True, "group_by_role": True}, {"interval_seconds": 86_400}):
            fields = way | totals | {"key": key, "key_material_id": material}
            pages = list(all_pages(DirectorySource(trail), **fields))
            names = [one.event_name for page in pages for one in page.events]
            names += [n for total in by_role(one for page in pages for one in page.callers) for n in total.operations]
            if "interval_seconds" in totals:
                names = results[0][0]
                assert sum(one.events for page in pages for one in page.counts) == len(names)
            results.append((names, " ".join((*pages[-1].notes, *pages[-1].omissions))))
    texts = UNNAMED_TEXT, FOREIGN_TEXT, UNKNOWN_MATERIAL_TEXT, UNSEEN_MATERIAL_TEXT
    [(names, warnings)] = {(tuple(sorted(n)), tuple(one for one in texts if one in said)) for n, said in results}
    return list(names), list(warnings)


@pytest.mark.parametrize("key", [KEY, None])
def test_uses_changes_and_failed_attempts_are_found(trail, capsys, key):
    assert searched(trail, capsys, OLD, key) == (["Decrypt", "DeleteImportedKeyMaterial", "Encrypt", "ReEncrypt"], [])
    assert searched(trail, capsys, NEW.upper(), key) == (["Encrypt", "ReEncrypt"], [])


def test_an_empty_result_is_complete_only_with_the_key(trail, capsys):
    assert searched(trail, capsys, UNUSED, KEY) == ([], [UNSEEN_MATERIAL_TEXT])
    assert searched(trail, capsys, UNUSED) == ([], [UNKNOWN_MATERIAL_TEXT])


@pytest.mark.parametrize(
    ("operation", "materials", "parameters", "key", "is_said"),
    [
        ("ReEncrypt", {}, None, KEY, True),
        ("ReEncrypt", {}, None, SPARE, False),
        ("Decrypt", {}, {"encryptionContext": {"a": "}", "keyMaterialId": NEW}}, KEY, True),
        ("Decrypt", {}, {"encryptionAlgorithm": RSA}, KEY, False),
        ("ReEncrypt", {"destinationKeyMaterialId": UNUSED}, {"sourceEncryptionAlgorithm": RSA}, KEY, False),
        ("ReEncrypt", {}, {"sourceEncryptionAlgorithm": RSA}, KEY, True),
    ],
)
@pytest.mark.parametrize("day", ["2025-12-01", "2025-12-09"])
def test_a_use_without_its_material_is_an_omission(
    trail, capsys, day, *, operation, materials, parameters, key, is_said
):
    write_files(trail, use(day, operation, materials, parameters, key=key))
    assert searched(trail, capsys, NEW, KEY) == (["Encrypt", "ReEncrypt"], [UNNAMED_TEXT] * is_said)


def test_material_of_another_accounts_key_is_an_omission(trail, capsys):
    write_files(trail, use("2025-12-09", "Decrypt", {"keyMaterialId": UNUSED}, key=SPARE.replace(ACCOUNT, OTHER)))
    assert searched(trail, capsys, UNUSED) == (["Decrypt"], [FOREIGN_TEXT])


def test_a_search_of_all_accounts_shows_a_shared_call_once(trail, capsys):
    key, guest = SPARE.replace(ACCOUNT, OTHER), {"type": "AWSAccount", "accountId": ACCOUNT}
    write_files(
        trail,
        use("2025-12-09", "Decrypt", {"keyMaterialId": UNUSED}, key=key),
        use("2025-12-09", "Decrypt", {"keyMaterialId": UNUSED}, key=key, account=OTHER, userIdentity=guest),
    )
    assert main(["audit", "query", str(trail), "--all-accounts", "--material", UNUSED, "--json"]) == 0
    assert len(capsys.readouterr().out.splitlines()) == 1


@pytest.mark.parametrize("text", [OLD[:16], f"{OLD}0", "g" * 64])
def test_a_malformed_id_is_a_mistake(trail, capsys, text):
    assert main(["audit", "query", str(trail), "--material", text]) == 2
    assert "64 hexadecimal digits" in capsys.readouterr().err
