"""Token buckets: burst, refill, separate keys, a bounded table."""

from flashblocks.ingress.rate_limit import RateLimiter


def test_allows_burst_then_refills_at_rate() -> None:
    limit = RateLimiter(per_second=10, burst=3)
    assert [limit.try_acquire("a", 0.0) for _ in range(4)] == [True, True, True, False]
    assert limit.try_acquire("b", 0.0)
    assert not limit.try_acquire("a", 0.09)
    assert limit.try_acquire("a", 0.2)
    assert [limit.try_acquire("a", 100.0) for _ in range(4)] == [True, True, True, False]


def test_acquires_all_tokens_or_none() -> None:
    limit = RateLimiter(per_second=1, burst=5)
    assert not limit.try_acquire("a", 0.0, amount=6)
    assert limit.try_acquire("a", 0.0, amount=5)


def test_zero_means_no_limit() -> None:
    assert all(RateLimiter(0, 0).try_acquire("a", 0.0) for _ in range(100))


def test_bucket_table_is_bounded() -> None:
    limit = RateLimiter(1, 1, keys_max=10)
    for number in range(100):
        limit.try_acquire(str(number), 0.0)
    assert not limit.try_acquire("90", 0.0)
    assert limit.try_acquire("89", 0.0), "an evicted key has a full bucket"
