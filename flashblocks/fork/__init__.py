"""Forking a live chain, without I/O: the requests to its endpoints, the state cache and the fork's genesis."""
