"""A node's monitoring endpoints: liveness, readiness and Prometheus metrics.

metric         the definition of a metric
catalogue      each metric's name, description and source
hsm_catalogue  the same for an HSM node
snapshot       the view of the node from which values are read
families       conversion to the types of the Prometheus client library
listener       the HTTP server
kms_listener   the server for a KMS node
hsm_listener   the server and the snapshot for an HSM node
"""
