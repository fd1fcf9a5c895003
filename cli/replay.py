"""``flashblocks replay``: re-execute recorded blocks from their witnesses and compare the block hashes."""

import argparse
import time
from typing import Any

from flashblocks.cli.output import CommandError, print_json, print_line

MISMATCH_STATUS = 1


def configure(parser: argparse.ArgumentParser, _: list[str]) -> None:
    """Add the options of ``flashblocks replay`` to *parser*."""
    parser.add_argument(
        "files", nargs="+", metavar="FILE", help="JSON file, optionally gzipped, with a block and its execution witness"
    )
    parser.add_argument(
        "--sub-blocks", type=int, default=1, metavar="N", help="number of flashblocks to split each block into"
    )
    parser.add_argument("--json", action="store_true", help="print the results of all files as JSON")


def run(options: argparse.Namespace) -> int:
    """Replay each file. Exit with 0 if all hashes match, or 1 after a mismatch or a failed replay."""
    from flashblocks.actors.execution.evm.engine_cache import load_engine
    from flashblocks.actors.execution.garbage_collection import ManualCollector
    from flashblocks.execution.replay import ReplayResult

    if options.sub_blocks < 1:
        raise CommandError("--sub-blocks must be at least 1", 2)
    load_engine()
    results: list[ReplayResult] = []
    with ManualCollector() as collector:  # as in the components, garbage collection runs only between blocks
        for file in options.files:
            results.append(_replay(file, options))
            if not options.json:
                _print_result(results[-1])
            collector.collect()
    if options.json:
        print_json({"files": [_json_row(result) for result in results]})
    return 0 if all(result.hash_match for result in results) else MISMATCH_STATUS


def _replay(file: str, options: argparse.Namespace) -> Any:
    from flashblocks.execution.errors import ExecutionError
    from flashblocks.execution.replay import ReplayResult, replay_file

    try:
        return replay_file(file, options.sub_blocks, time.process_time)
    except (OSError, ValueError, ExecutionError) as error:
        return ReplayResult.failed(file, f"{type(error).__name__}: {error}")


def _json_row(result: Any) -> dict[str, Any]:
    row = {
        "file": result.file,
        "hash_match": result.hash_match,
        "gas": result.gas,
        "cpu_ms": round(result.cpu_ms, 3),
        "mgas_per_s": round(result.mgas_per_s, 2),
        "block_hash": "0x" + result.block_hash.hex(),
        "expected_hash": "0x" + result.expected_hash.hex(),
    }
    return row if result.error is None else {**row, "error": result.error}


def _print_result(result: Any) -> None:
    outcome = "ok      " if result.hash_match else "MISMATCH" if result.error is None else "FAILED  "
    print_line(
        f"{outcome}  {result.gas:>11,} gas  {result.cpu_ms:8.1f} ms  {result.mgas_per_s:6.1f} Mgas/s  {result.file}"
    )
    if result.error is not None:
        print_line(f"          {result.error}")
    elif not result.hash_match:
        print_line(f"          got 0x{result.block_hash.hex()}, expected 0x{result.expected_hash.hex()}")
