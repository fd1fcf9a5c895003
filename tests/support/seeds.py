"""The seed of a test run. It is 0 unless TEST_SEED is set, as `make explore` and `make test-all` do."""

import os

SEED_VARIABLE = "TEST_SEED"
SEED = int(os.environ.get(SEED_VARIABLE, "0"))
SEEDS_PER_RUN = 100_000


def seeds(first: int, count: int) -> range:
    """Return consecutive seeds that no run with another seed uses."""
    start = SEED * SEEDS_PER_RUN + first
    return range(start, start + count)
