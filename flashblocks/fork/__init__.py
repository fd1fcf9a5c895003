"""Forking a live chain, without I/O: the requests to its endpoints, the state cache and the fork's genesis.

`queries` decides what to ask which endpoint and when to retry, and keeps every answer. `pacing` holds the rate limit,
which a machine's processes share through a file in the fork cache.
"""
