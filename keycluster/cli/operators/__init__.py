"""`keycluster operator …`: operators who sign on (docs/operate/operators.md)."""
