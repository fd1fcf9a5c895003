"""How each setting was given, so that an error names the flag or the variable that the user gave."""

import re
from pathlib import Path
from typing import Any, get_origin

_FLAG = re.compile(r"(?<![\w'-])--([a-z][a-z0-9-]*)")


def is_list(wanted: Any) -> bool:
    """Return whether a setting of this type is written as a comma-separated list."""
    return get_origin(wanted) in (dict, list, tuple)


class GivenValues(dict[str, Any]):
    """Setting values by field, with the flag or the variable that has set each."""

    def __init__(self) -> None:
        super().__init__()
        self._sources: dict[str, str] = {}

    def set(self, field: str, value: Any, source: str) -> None:
        """Set a field's value, which comes from the flag or the variable `source`."""
        self[field] = value
        self._sources[field] = source

    def explain(self, error: Exception) -> str:
        """Return the message of an error about these values, naming each setting as it was given."""
        message = str(error)
        if _FLAG.search(message):
            return _FLAG.sub(lambda flag: self._sources.get(flag[1].replace("-", "_"), flag[0]), message)
        for field, source in self._sources.items():
            is_path = field.endswith(("_path", "_dir")) and self[field]
            if is_path and re.search(rf"(^|[ ']){re.escape(str(Path(self[field])))}[:', ]", message):
                return f"{source}: {message}"
        return message
