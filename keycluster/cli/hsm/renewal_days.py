"""How long client certificates stay valid after `keycluster hsm rotate`."""

RENEWAL_DAYS_DEFAULT, RENEWAL_DAYS_MAX = 30, 365
