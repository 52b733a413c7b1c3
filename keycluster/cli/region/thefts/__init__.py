"""`keycluster theft`: recovers a whole region from a theft (docs/operate/theft.md)."""
