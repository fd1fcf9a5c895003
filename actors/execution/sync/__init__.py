"""Catching up with peers: backfill of blocks, and state sync."""
