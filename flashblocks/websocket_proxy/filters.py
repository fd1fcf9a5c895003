"""Which flashblocks a filtered subscriber gets: by address and by topic, against what the stream carries today.

An address matches an account whose balance the metadata states, the emitter of a log, or the bytes of a transaction
(recipient or calldata); a topic matches a log's topics. `any` (the default) wants one of them all, `all` one of the
addresses and one of the topics, as in the original.
"""

from collections.abc import Iterable, Mapping
from functools import cached_property
from typing import Literal

from flashblocks.wire.flashblock import Flashblock
from flashblocks.wire.hexadecimal import WireError, to_bytes

TERMS_MAX = 256
SUBSTRING_SEARCH_ADDRESSES_MAX = 64
"""Searching a transaction for an address is quick; for more of them, each place in it is looked up among them."""


class InvalidFilter(ValueError):
    """A filter query that cannot mean anything; the text is for the client (HTTP 400)."""


class FlashblockIndex:
    """What one flashblock touches, found once and asked by every filter."""

    def __init__(self, flashblock: Flashblock | None) -> None:
        """Without a flashblock – what came cannot be read – nothing is touched."""
        self._transactions = () if flashblock is None else flashblock.diff.transactions
        self._balances = {} if flashblock is None else flashblock.metadata.new_account_balances
        self._receipts = () if flashblock is None else tuple(flashblock.metadata.receipts.values())
        self._searched: set[bytes] = set()
        self._found: set[bytes] = set()

    @cached_property
    def _addresses(self) -> frozenset[bytes]:
        emitters = (log.address for receipt in self._receipts for log in receipt.logs)
        return frozenset(self._balances) | frozenset(emitters)

    @cached_property
    def _topics(self) -> frozenset[bytes]:
        return frozenset(topic for receipt in self._receipts for log in receipt.logs for topic in log.topics)

    def search_addresses(self, addresses: Iterable[bytes]) -> None:
        """Look for 20-byte addresses, all at once: the cost does not grow with the subscribers and their wishes."""
        wanted = set(addresses) - self._searched
        self._searched |= wanted
        self._found |= wanted & self._addresses
        wanted -= self._found
        if len(wanted) <= SUBSTRING_SEARCH_ADDRESSES_MAX:
            self._found |= {address for address in wanted if any(address in raw for raw in self._transactions)}
        else:
            windows = (raw[at : at + 20] for raw in self._transactions for at in range(len(raw) - 19))
            self._found |= {window for window in windows if window in wanted}

    def matching_addresses(self, addresses: frozenset[bytes]) -> frozenset[bytes]:
        """Which of these addresses occur."""
        self.search_addresses(addresses)
        return addresses & self._found

    def matching_topics(self, topics: frozenset[bytes]) -> frozenset[bytes]:
        """Which of these 32-byte topics occur."""
        return topics & self._topics


class Filter:
    """A subscriber's wish. Equal wishes are equal, so their answers can be shared."""

    __slots__ = ("addresses", "match", "topics")

    def __init__(self, addresses: frozenset[bytes], topics: frozenset[bytes], match: Literal["any", "all"]) -> None:
        self.addresses = addresses
        self.topics = topics
        self.match = match

    def matches(self, index: FlashblockIndex) -> bool:
        """Tell whether the flashblock is wanted; an empty filter wants everything."""
        if not self.addresses and not self.topics:
            return True
        kinds = [bool(index.matching_addresses(self.addresses))] if self.addresses else []
        kinds += [bool(index.matching_topics(self.topics))] if self.topics else []
        return any(kinds) if self.match == "any" else all(kinds)


def parse_filter(parameters: Mapping[str, str]) -> Filter | None:
    """Read `addresses=a,b&topics=t&match=any|all`; None when nothing is filtered.

    Raises `BadFilter` where an address is not 20 bytes of hex, a topic not 32, or there are too many. As in the
    original, an unknown `match` means `any`.
    """
    addresses = _parse_terms(parameters, "addresses", 20)
    topics = _parse_terms(parameters, "topics", 32)
    if not addresses and not topics:
        return None
    return Filter(addresses, topics, "all" if parameters.get("match", "").lower() == "all" else "any")


def _parse_terms(parameters: Mapping[str, str], name: str, length: int) -> frozenset[bytes]:
    texts = [text.strip() for text in parameters.get(name, "").split(",") if text.strip()]
    if len(texts) > TERMS_MAX:
        raise InvalidFilter(f"{name}: more than {TERMS_MAX}")
    try:
        return frozenset(to_bytes(text, length, name) for text in texts)
    except WireError as error:
        raise InvalidFilter(str(error)) from None
