"""A list of clients, one per URL, whose URLs can change while the component runs."""

import asyncio
from collections.abc import Callable, Iterable, Iterator
from typing import Protocol


class Closeable(Protocol):
    """A client that holds connections."""

    async def close(self) -> None:
        """Close the connections."""


class ClientList[Client: Closeable]:
    """The clients that `connect` creates for `urls`, in order. An iteration is not affected by `set_urls`."""

    def __init__(self, urls: Iterable[str], connect: Callable[[str], Client]) -> None:
        self._connect = connect
        self.by_url = {url: connect(url) for url in urls}

    def __iter__(self) -> Iterator[Client]:
        return iter(self.by_url.values())

    def __len__(self) -> int:
        return len(self.by_url)

    def __contains__(self, client: object) -> bool:
        return client in self.by_url.values()

    async def set_urls(self, urls: Iterable[str]) -> list[Client]:
        """Keep the clients of these URLs, close the others, and return the clients that had to be created."""
        before = self.by_url
        self.by_url = {url: before[url] if url in before else self._connect(url) for url in urls}
        await asyncio.gather(*(client.close() for url, client in before.items() if url not in self.by_url))
        return [client for url, client in self.by_url.items() if url not in before]

    async def close(self) -> None:
        """Close every client."""
        await asyncio.gather(*(client.close() for client in self))
