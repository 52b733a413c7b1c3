"""The KMS node's side of custom key stores: connecting them, and sending requests to their HSMs."""
