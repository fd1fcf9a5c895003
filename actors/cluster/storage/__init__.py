"""A cluster's data directory: its chain files, its secrets, and what it says about the cluster."""
