"""Region backups: the file format, creating a backup on a node, and verifying and opening one offline."""
