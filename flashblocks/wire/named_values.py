"""Lists of named values that a person has written, in which a repeated name is a mistake."""

import re
from collections.abc import Iterable

_PLAIN_NAME = re.compile(r"[\w.-]{1,66}")


class RepeatedName(ValueError):
    """A name occurs more than once."""


def unique_dict[T](pairs: Iterable[tuple[str, T]]) -> dict[str, T]:
    """Return `dict(pairs)`, or raise RepeatedName. Its message has no value, and no name that may be part of a URL."""
    found: dict[str, T] = {}
    for name, value in pairs:
        if name in found:
            raise RepeatedName(f"{repr(name) if _PLAIN_NAME.fullmatch(name) else 'a name'} is repeated; give each once")
        found[name] = value
    return found
