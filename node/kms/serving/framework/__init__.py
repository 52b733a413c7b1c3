"""The context in which a handler runs: state, permission checks, and work that it defers to a thread or an HSM."""
