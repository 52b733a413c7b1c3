"""The parts of the monitoring port that both kinds of node share.

metric.py           the definition of a metric
latency_buckets.py  the bounds of latency histograms
families.py         the conversion to the types of the Prometheus client library
listener.py         the HTTP server
sealed.py           the responses while a node waits for its seal
"""
