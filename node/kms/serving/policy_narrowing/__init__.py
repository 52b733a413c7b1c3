"""Intersects two policies, so that a restored region can repeat a revocation without granting anything."""
