"""Rate limits per key (client IP address or sender account), as token buckets in a table of bounded size."""

import msgspec

from flashblocks.wire.bounded_dict import BoundedDict


class _Bucket(msgspec.Struct, gc=False):
    tokens: float
    used_at: float


class RateLimiter:
    """Allows each key `per_second` tokens on average and `burst` at once. A `per_second` of 0 means no limit.

    The table keeps the `keys_max` most recently used keys. An evicted key restarts with a full bucket, which gives an
    attacker nothing beyond what having that many keys already gives.
    """

    def __init__(self, per_second: float, burst: int, keys_max: int = 10_000) -> None:
        self.per_second = per_second
        self.burst = burst
        self._buckets = BoundedDict[str | bytes, _Bucket](keys_max)

    def try_acquire(self, key: str | bytes, now: float, amount: int = 1) -> bool:
        """Take `amount` tokens from the bucket of `key`. Return False, and take none, if it has too few."""
        if self.per_second <= 0:
            return True
        bucket = self._buckets.get(key)
        if bucket is None:
            bucket = self._buckets[key] = _Bucket(self.burst, now)
        else:
            self._buckets.move_to_end(key)
        if now > bucket.used_at:
            bucket.tokens = min(self.burst, bucket.tokens + (now - bucket.used_at) * self.per_second)
        bucket.used_at = now
        if bucket.tokens < amount:
            return False
        bucket.tokens -= amount
        return True
