"""Keeps an OTEL_* variable that OpenTelemetry's SDK rejects from stopping a process."""

import logging
import os
from collections.abc import Callable

SELECTING_SUFFIXES = ("_ENDPOINT", "_PROTOCOL", "_EXPORTER")
"""These choose the exporter. Removing one hides the exporter's other problems, so they are suspected last."""

_log = logging.getLogger("opentelemetry.flashblocks")


def ignoring_unusable_variables[T](create: Callable[[], T]) -> T:
    """Return `create()`, after removing from the environment each OTEL_* variable that makes it raise.

    The SDK's errors rarely name the variable, so the variables are removed one by one until the call succeeds.
    """
    suspects = sorted((name for name in os.environ if name.startswith("OTEL_")), key=_suspicion_order)
    removed: dict[str, str] = {}
    reasons: dict[str, str] = {}
    try:
        while True:
            try:
                result = create()
            except Exception as error:
                name = next((name for name in suspects if name in os.environ), None)
                if name is None:
                    raise
                removed[name] = os.environ.pop(name)
                reasons[name] = f"{type(error).__name__}: {error}"
                continue
            if not removed:
                return result
            name, _ = removed.popitem()  # the others may be innocent, so they get another try
            _log.warning("ignoring %s, which OpenTelemetry cannot use (%s)", name, reasons[name])
            getattr(result, "close", lambda: None)()
            os.environ.update(removed)
            removed.clear()
    finally:
        os.environ.update(removed)


def _suspicion_order(name: str) -> tuple[int, bool, str]:
    rank = next((rank for rank, suffix in enumerate(SELECTING_SUFFIXES, start=1) if name.endswith(suffix)), 0)
    return rank, "_TRACES_" not in name, name
