"""The names of log levels that operators write, for ours: geth's, Rust's and Python's, in any case."""

from __future__ import annotations

from typing import Final

LOG_LEVELS: Final = ("debug", "info", "warning", "error")
_LEVEL_ALIASES: Final = {
    "trace": "debug",
    "warn": "warning",
    "eror": "error",  # as geth shows it
    "err": "error",
    "crit": "error",
    "critical": "error",
    "fatal": "error",
    "panic": "error",
}


def parse_log_level(text: str) -> str:
    """Our name of a level; raises ValueError that names those there are."""
    word = text.strip().lower()
    level = _LEVEL_ALIASES.get(word, word)
    if level not in LOG_LEVELS:
        raise ValueError(f"unknown level: {text}; there are {', '.join(LOG_LEVELS)}")
    return level
