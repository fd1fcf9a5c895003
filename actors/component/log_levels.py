"""Parsing of log level names, accepting geth's, Rust's and Python's spellings in any letter case."""

from typing import Final

LOG_LEVELS: Final = ("debug", "info", "warning", "error")
_LEVEL_ALIASES: Final = {
    "trace": "debug",
    "warn": "warning",
    "eror": "error",  # geth's abbreviation
    "err": "error",
    "crit": "error",
    "critical": "error",
    "fatal": "error",
    "panic": "error",
}


def parse_log_level(text: str) -> str:
    """Return the canonical name of a log level; raise ValueError, listing the valid names, if it is unknown."""
    word = text.strip().lower()
    level = _LEVEL_ALIASES.get(word, word)
    if level not in LOG_LEVELS:
        raise ValueError(f"unknown level: {text}; choose from {', '.join(LOG_LEVELS)}")
    return level
