"""A size limit for traces, because code that costs little gas can make a tracer record megabytes."""

from flashblocks.execution.errors import ExecutionError


class TraceTooLarge(ExecutionError):
    """A trace exceeds the size limit of a response."""


class TraceSizeBudget:
    """The byte budget that all tracers of one request share."""

    def __init__(self, size_bytes_max: int) -> None:
        self._size_bytes_max = self._remaining_bytes = size_bytes_max

    def consume(self, size_bytes: int) -> None:
        """Deduct `size_bytes` from the budget. Raises TraceTooLarge once it is exhausted."""
        self._remaining_bytes -= size_bytes
        if self._remaining_bytes < 0:
            raise TraceTooLarge(f"trace too large: more than {self._size_bytes_max} bytes")
