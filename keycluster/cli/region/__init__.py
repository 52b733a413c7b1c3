"""Commands that create, run and administer nodes and regions."""
