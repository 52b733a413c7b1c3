"""`keycluster theft`: recovers a whole region from a theft (docs/incidents/theft.md)."""
