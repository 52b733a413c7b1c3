"""The limit on dotted keys refuses no ordinary text."""

import pytest

from keycluster.host.toml_text import KEY_PARTS_MAX, parse_toml


@pytest.mark.parametrize("line", ["{} = 1", "[{}]", "[[{}]]", "x = {{ {} = 1 }}"])
@pytest.mark.parametrize("part", ["a", " a\t", '"a. b"', r'"\""', "'\"'", '""'])
def test_a_key_has_a_limited_number_of_parts(line: str, part: str) -> None:
    assert parse_toml(line.format(".".join([part] * KEY_PARTS_MAX)))
    with pytest.raises(ValueError, match=r"^line 2 has a dotted key of more than 32 parts$"):
        parse_toml("\n" + line.format(".".join([part] * (KEY_PARTS_MAX + 1))))


def test_other_dots_are_not_counted() -> None:
    names = [f"kms.{number}.example." for number in range(100)]
    assert parse_toml(f"# {'.' * 100}\nnames = {names}  # {'One sentence. ' * 100}") == {"names": names}
