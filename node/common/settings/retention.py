"""The bounds of the settings for how long a node keeps its audit files, and an HSM node its log."""

from typing import Final

KEEP_DAYS_DEFAULT: Final = 400
"""Audits cover a year and take a few weeks."""
KEEP_DAYS_MAX: Final = 36_500
