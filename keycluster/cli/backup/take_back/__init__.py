"""`keycluster key take-back`: finds the keys that a backup has and the region lacks, and brings them back."""
