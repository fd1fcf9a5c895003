"""The transaction pool: validation, ordering and eviction."""
