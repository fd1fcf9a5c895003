"""Opens a client's chain store and genesis."""
