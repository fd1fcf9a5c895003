"""Finds and fetches the live chain's state that the transactions of a forked chain need."""
