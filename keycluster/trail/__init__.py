"""The tools for a delivered audit trail. A node's own process imports none of them.

reading/      searches the trail, and counts usage
checking/     verifies the trail
replay/       finds the revocations that a restored region must repeat
lookup/       the helper process that serves the trail's API from `reading/`
summarising   writes the summaries that a trail lacks
"""
