"""Authorisation of requests, first by the node that receives them and, for writes, again by `apply`."""
