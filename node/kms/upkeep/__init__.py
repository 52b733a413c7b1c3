"""Keeps a region running. No module here responds to a client's request.

consensus/         Raft on a real clock, disk and network
membership/        founding, joining and leaving
identity/          the node's certificates and keys
rotation/          the rotation of the region's own keys
backup/, archive/  backups, and the continuous archive
links/             connections to other regions, over which `multi_region/` exchanges keys
status/            warnings for the operator
maintenance.py     scheduled deletions and rotations
data_directory.py  the node's files
"""
