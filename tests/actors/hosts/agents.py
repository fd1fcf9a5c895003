"""Stands in for the agents that Ray knows."""


class StaticAgents:
    """`sources` has, by host, the address that its agent reports, or None if it does not respond."""

    def __init__(self, sources: dict[str, str | None]) -> None:
        self.sources = sources

    def hosts(self) -> list[str]:
        return list(self.sources)

    def poll(self, request, arguments_for) -> dict[str, str | None]:
        return dict(self.sources)
