"""The thresholds of the checks. The alerts in monitoring/alerts.yml have the same, and a test compares them."""

from typing import Final

HOUR_S: Final = 3_600
DAY_S: Final = 24 * HOUR_S

LAG_ENTRIES_MAX: Final = 10_000
CLOCK_OFFSET_S_MAX: Final = 5
DISK_FREE_BYTES_MIN: Final = 2 << 30
CERTIFICATE_S_MIN: Final = 7 * DAY_S
AUDIT_DELAY_S_MAX: Final = 1_800
SPOOL_CRITICAL_S: Final = 4 * HOUR_S
UNSIGNED_S_MAX: Final = 3 * HOUR_S
BACKUP_AGE_S_MAX: Final = 36 * HOUR_S
"""An older backup means that a nightly one was missed."""
UNARCHIVED_S_MAX: Final = 120
LINK_LAG_S_MAX: Final = 300

KEY_EXPIRY_NOTICE_S: Final = 14 * DAY_S
KEY_IN_USE_S: Final = 7 * DAY_S
"""A permanent operator key counts as in use for this long. Neither limit has an alert."""
OWN_CLOCK_OFFSET_S_MAX: Final = 60
"""For `doctor`'s own machine, whose clock reveals voters that are all equally wrong. It has no alert."""
CA_FILE_S_MIN: Final = 365 * DAY_S
"""The notice period for `doctor`'s CA file. Replacing every client's copy can take months. It has no alert."""
