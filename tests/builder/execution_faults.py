"""Injects an exception into the execution of a transaction."""

from flashblocks.execution.block.open_block import OpenBlock


def fail_after(monkeypatch, method, transaction, error):
    original = getattr(OpenBlock, method)

    def failing(block, *arguments, **options):
        result = original(block, *arguments, **options)
        if transaction.raw in block.transactions:
            raise error
        return result

    monkeypatch.setattr(OpenBlock, method, failing)
