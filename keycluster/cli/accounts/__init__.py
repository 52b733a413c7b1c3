"""The operators' commands on whole accounts: their life cycle, and the region's guardrail."""
