"""A size limit for traces, because code that costs little gas can make a tracer record megabytes."""

from flashblocks.execution.errors import ExecutionError


class TraceTooLarge(ExecutionError):
    """A trace exceeds the size limit of a response."""


class TraceSizeBudget:
    """The byte budget that all tracers of one request share."""

    def __init__(self, size_bytes_max: int) -> None:
        self._size_bytes_max = size_bytes_max
        self._used_bytes = 0
        self._settled_bytes = 0

    def consume(self, size_bytes: int) -> None:
        """Deduct `size_bytes` from the budget. Raises TraceTooLarge once it is exhausted."""
        self._used_bytes += size_bytes
        if self._used_bytes > self._size_bytes_max:
            raise TraceTooLarge(f"trace too large: more than {self._size_bytes_max} bytes")

    def settle(self, size_bytes: int) -> None:
        """Lower what the latest transaction has consumed to the size of its JSON, which is all that is kept of it."""
        self._used_bytes = self._settled_bytes = min(self._used_bytes, self._settled_bytes + size_bytes)
