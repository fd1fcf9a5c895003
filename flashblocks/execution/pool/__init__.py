"""The transaction pool: validation, ordering, eviction and load shedding."""
