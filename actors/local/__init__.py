"""Single-machine clusters: the start, the supervisor and its private Ray instance."""
