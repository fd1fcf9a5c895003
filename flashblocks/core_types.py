"""Base types for the inputs and outputs of the sans-I/O cores.

A core takes one event and the current time, and returns actions. Its actor turns I/O into events and performs the
actions. Subclass names end in `Event` and `Action`.
"""

import msgspec


class BaseEvent(msgspec.Struct, frozen=True):
    """An input of a core: something that has happened."""


class BaseAction(msgspec.Struct, frozen=True):
    """An output of a core: something that its actor must do."""
