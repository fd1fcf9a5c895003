"""Subscriber filters, which select flashblocks by address and log topic in the current stream format.

An address matches an account with a balance in the metadata, the emitter of a log, or the bytes of a transaction
(recipient or calldata). A topic matches a log's topics. As in the upstream websocket-proxy, `any` (the default)
requires one address or one topic to match, and `all` requires one address and one topic.
"""

from collections.abc import Iterable, Mapping
from functools import cached_property
from typing import Literal
from urllib.parse import parse_qsl, urlsplit

from flashblocks.wire.flashblock import Flashblock
from flashblocks.wire.hexadecimal import WireError, to_bytes
from flashblocks.wire.pasted import normalize_hex

PROGRESS_PARAMETER = "progress"
"""With this set to `true`, a subscriber to frames gets each index 0 that its filter rejects, without a body.

It can then resume where the stream was. Its last match may be older than anything that the proxy retains.
"""
TERMS_MAX = 256
SUBSTRING_SEARCH_ADDRESSES_MAX = 64
"""Up to this many addresses, each is found by substring search.

Beyond it, every 20-byte window of the transactions is looked up in the address set.
"""


class InvalidFilter(ValueError):
    """A malformed filter query. The message is sent to the client with HTTP status 400."""


class FlashblockIndex:
    """The addresses and topics of one flashblock, computed once and shared by all filters."""

    def __init__(self, flashblock: Flashblock | None) -> None:
        """Index a flashblock. None stands for an unreadable flashblock, which matches nothing."""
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
        """Search for many 20-byte addresses in one pass, so that the cost does not grow with the number of filters."""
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
        """Return those of the addresses that occur in the flashblock."""
        self.search_addresses(addresses)
        return addresses & self._found

    def matching_topics(self, topics: frozenset[bytes]) -> frozenset[bytes]:
        """Return those of the 32-byte topics that occur in the flashblock."""
        return topics & self._topics


class Filter:
    """A subscriber's filter: addresses, topics, and whether either kind or both must match."""

    __slots__ = ("addresses", "match", "topics")

    def __init__(self, addresses: frozenset[bytes], topics: frozenset[bytes], match: Literal["any", "all"]) -> None:
        self.addresses = addresses
        self.topics = topics
        self.match = match

    def matches(self, index: FlashblockIndex) -> bool:
        """Return whether the flashblock matches. An empty filter matches everything."""
        if not self.addresses and not self.topics:
            return True
        kinds = [bool(index.matching_addresses(self.addresses))] if self.addresses else []
        kinds += [bool(index.matching_topics(self.topics))] if self.topics else []
        return any(kinds) if self.match == "any" else all(kinds)


def has_filter(url: str) -> bool:
    """Return whether a stream's URL asks for only some flashblocks."""
    parameters = dict(parse_qsl(urlsplit(url).query))
    return bool(_split_terms(parameters, "addresses") or _split_terms(parameters, "topics"))


def with_progress(url: str) -> str:
    """Return a stream's URL with `PROGRESS_PARAMETER`, if it has a filter."""
    return f"{url}&{PROGRESS_PARAMETER}=true" if has_filter(url) else url


def parse_filter(parameters: Mapping[str, str]) -> Filter | None:
    """Parse `addresses=a,b&topics=t&match=any|all`, or return None if there is nothing to filter by.

    As in the upstream websocket-proxy, an unknown `match` means `any`.

    Raises:
        InvalidFilter: If an address is not 20 hex bytes, a topic is not 32, or there are too many terms.
    """
    addresses = _parse_terms(parameters, "addresses", 20)
    topics = _parse_terms(parameters, "topics", 32)
    if not addresses and not topics:
        return None
    return Filter(addresses, topics, "all" if parameters.get("match", "").lower() == "all" else "any")


def _split_terms(parameters: Mapping[str, str], name: str) -> list[str]:
    return [text.strip() for text in parameters.get(name, "").split(",") if text.strip()]


def _parse_terms(parameters: Mapping[str, str], name: str, length: int) -> frozenset[bytes]:
    texts = _split_terms(parameters, name)
    if len(texts) > TERMS_MAX:
        raise InvalidFilter(f"{name}: more than {TERMS_MAX} entries")
    try:
        return frozenset(to_bytes(normalize_hex(text), length, name) for text in texts)
    except WireError as error:
        raise InvalidFilter(str(error)) from None
