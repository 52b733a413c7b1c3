"""A KMS node's monitoring port: liveness, readiness and Prometheus metrics.

catalogue.py  each metric's name, description and source
snapshot.py   the view of the node from which values are read
listener.py   the server
"""
