"""The dictionary for every cache that only its number of entries bounds."""

from collections import OrderedDict
from copy import copy
from typing import Any, Self


class BoundedDict[K, V](OrderedDict[K, V]):
    """A dictionary that evicts its oldest entry when it exceeds `size_max` entries. Reads run no Python code.

    Neither reading nor replacing a value renews an entry. To evict the least recently used one, call `move_to_end`.
    """

    def __init__(self, size_max: int) -> None:
        self.size_max = size_max

    def __setitem__(self, key: K, value: V) -> None:
        OrderedDict.__setitem__(self, key, value)
        if len(self) > self.size_max:
            self.popitem(last=False)

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self.size_max,), None, None, iter(self.items())

    def copy(self) -> Self:
        """Return a shallow copy with the same bound."""
        return copy(self)
