"""A node's certificates, and the region's domain keys, backing keys, access keys and recovery shares."""
