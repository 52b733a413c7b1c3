"""`keycluster dev`: regions on one machine, for development."""
