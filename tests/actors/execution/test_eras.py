"""Which transactions an execution client takes and keeps around a rewind."""

from flashblocks.actors.execution import eras as eras_module
from flashblocks.actors.execution.eras import DevChainEras, Eras
from flashblocks.wire.transactions import UNKNOWN_ERA


class DevPool:
    """The transactions that the eras of a development chain have accepted, and not dropped."""

    def __init__(self) -> None:
        self.hashes = []
        self.eras = DevChainEras(self.drop_all_except)

    def drop_all_except(self, kept) -> None:
        self.hashes = [each for each in self.hashes if each in kept]

    def forward(self, tx_hash: bytes, era: int) -> None:
        if self.eras.accepts(tx_hash, era):
            self.hashes.append(tx_hash)


def test_ordinary_chain_learns_its_era_only_from_blocks_and_accepts_any_transaction():
    eras = Eras()
    assert eras.accepts(b"first", 2)
    assert eras.current == UNKNOWN_ERA
    eras.enter(3)
    assert eras.accepts(b"of an earlier era", 2)
    assert eras.current == 3


def test_first_era_and_a_repeated_one_drop_nothing():
    pool = DevPool()
    pool.forward(b"sent directly", UNKNOWN_ERA)
    for _ in range(2):
        pool.eras.enter(2)
    assert pool.hashes == [b"sent directly"]


def test_rewind_keeps_only_what_was_forwarded_in_its_era():
    pool = DevPool()
    pool.forward(b"before the rewind", 1)  # the client learns its era from this one
    pool.forward(b"early", 2)
    pool.eras.enter(2)
    pool.forward(b"late", 1)
    assert pool.hashes == [b"early"]
    pool.eras.enter(3)
    assert pool.hashes == []


def test_early_transactions_beyond_the_limit_are_dropped_by_the_rewind(monkeypatch):
    monkeypatch.setattr(eras_module, "EARLY_TRANSACTIONS_MAX", 1)
    pool = DevPool()
    pool.eras.enter(1)
    pool.forward(b"first", 2)
    pool.forward(b"second", 2)
    pool.eras.enter(2)
    assert pool.hashes == [b"first"]
