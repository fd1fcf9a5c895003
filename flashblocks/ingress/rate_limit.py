"""Rate limits per key (client IP address or sender account), as token buckets in a table of bounded size."""

from flashblocks.wire.bounded_dict import BoundedDict


class RateLimiter:
    """Allows each key `per_second` tokens on average and `burst` at once. A `per_second` of 0 means no limit.

    The table keeps the `keys_max` most recently used keys. An evicted key restarts with a full bucket, which gives an
    attacker nothing beyond what having that many keys already gives.
    """

    def __init__(self, per_second: float, burst: int, keys_max: int = 10_000) -> None:
        self.per_second = per_second
        self.burst = burst
        self._buckets = BoundedDict[str | bytes, tuple[float, float]](keys_max)

    def try_acquire(self, key: str | bytes, now: float, amount: int = 1) -> bool:
        """Take `amount` tokens from the bucket of `key`. Return False, and take none, if it has too few."""
        if self.per_second <= 0:
            return True
        tokens, since = self._buckets.get(key) or (self.burst, now)
        if now > since:
            tokens = min(self.burst, tokens + (now - since) * self.per_second)
        allowed = tokens >= amount
        self._buckets[key] = (tokens - amount if allowed else tokens, now)
        self._buckets.move_to_end(key)
        return allowed
