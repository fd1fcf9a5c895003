"""Parser for durations in Go's notation (https://pkg.go.dev/time#ParseDuration): 1m30s, 500ms, 1.5h."""

import re

_UNITS_S = {"h": 3600.0, "m": 60.0, "s": 1.0, "ms": 1e-3, "us": 1e-6, "µs": 1e-6, "ns": 1e-9}
_PART = re.compile(r"(\d+(?:\.\d*)?|\.\d+)(h|ms|us|µs|ns|m|s)", re.ASCII)
_LENGTH_MAX = 64  # the pattern takes quadratic time on a long run of digits


def to_seconds(text: str) -> float:
    """Parse a non-negative duration into seconds.

    Raises:
        ValueError: If the text is not a duration.
    """
    parts = _PART.findall(text) if len(text) <= _LENGTH_MAX else []
    if not parts or "".join(number + unit for number, unit in parts) != text:
        raise ValueError(f"expected a duration such as 1m30s or 500ms, got {text[:_LENGTH_MAX]!r}")
    return sum(float(number) * _UNITS_S[unit] for number, unit in parts)
