import pytest

from tests.stored.later import ignore_certificate_dates


@pytest.fixture(autouse=True)
def _stored_certificates_never_expire(monkeypatch: pytest.MonkeyPatch) -> None:
    ignore_certificate_dates(monkeypatch.setattr)
