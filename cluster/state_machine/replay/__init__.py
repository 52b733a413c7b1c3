"""Applies the commands that revoke access again after a restore, if it was revoked after the backup was taken."""
