"""Commands that test and benchmark Keycluster itself."""
