"""How much a trace may hold: code that costs little gas can make a tracer write down megabytes."""

from flashblocks.execution.errors import ExecutionError


class TraceTooLarge(ExecutionError):
    """What was traced does not fit into an answer."""


class TraceSizeBudget:
    """The bytes that all tracers of one request have together."""

    def __init__(self, size_bytes_max: int) -> None:
        self._size_bytes_max = self._remaining_bytes = size_bytes_max

    def consume(self, size_bytes: int) -> None:
        """Use some of it up; raises TraceTooLarge."""
        self._remaining_bytes -= size_bytes
        if self._remaining_bytes < 0:
            raise TraceTooLarge(f"trace too large: more than {self._size_bytes_max} bytes")
