"""Starts Ray's workers as copies of one preloaded interpreter."""
