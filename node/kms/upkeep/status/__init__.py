"""The sources of a node's warnings for `keycluster status`, and the log of changes in its status."""
