"""The one rule for what a wait for recovery goes on without."""

from dataclasses import dataclass, field


@dataclass
class Excuses:
    """Sets of groups and edge components. While they are empty, only a lost host is excused."""

    may_be_down: set[str] = field(default_factory=set)
    """Excused in any case. A `checked` block sets them while it begins and while it ends."""
    must_return: set[str] = field(default_factory=set)
    """Not excused by the loss of their host, which may be rebooting."""
    may_be_unhealthy: set[str] = field(default_factory=set)
    """The groups that only have to be in sync, because an operator has degraded them."""

    def select(self, down: set[str]) -> set[str]:
        """Return the instances that are excused, of these that are on a lost host or in `may_be_down`."""
        return down - (self.must_return - self.may_be_down)

    def clear(self) -> None:
        """Excuse only lost hosts again."""
        self.may_be_down = set()
        self.must_return = set()
        self.may_be_unhealthy = set()
