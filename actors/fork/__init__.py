"""Fetch a live chain's state from its RPC endpoints, and cache it on this machine's disk."""
