"""Stores a drill's results, and presents them as text and HTML."""
