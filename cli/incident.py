"""``flashblocks incident``: show each conductor's events and actions around the last leader change."""

import argparse
import asyncio
import re
import time
from collections.abc import Sequence
from http import HTTPStatus
from pathlib import Path
from urllib.parse import urlsplit

import msgspec

from flashblocks.actors.cluster.endpoints import Endpoints
from flashblocks.actors.cluster.run_directory import RunDirectory
from flashblocks.cli.discovery import (
    add_jwt_secret_option,
    add_name_option,
    find_cluster,
    load_endpoints,
    read_cluster_secret,
)
from flashblocks.cli.output import CommandError, print_json, print_line, print_notice
from flashblocks.cli.trace.last_failover import wait_for_last_failover
from flashblocks.wire.files import FileError, read_text

RESPONSE_S_MAX = 20.0
STAGGER_S_MAX = 0.25
"""How long a request waits for the previous one. Exporting all stories at once can starve a machine's sequencers."""
SUFFIX = ".story.jsonl"
COMPONENT_SEPARATOR = "."
"""Separator in the story names of components other than the conductor: `sequencer-0.op-node`."""

CLASS_NAME = re.compile(r"(?:(?<=  )|(?<=-> )|(?<=\())(?:[A-Z][a-z]+)+\b")
"""Matches the name of an event, an action or a nested value in a transcript."""

Stories = dict[str, Sequence[str]]


def configure(parser: argparse.ArgumentParser, _: list[str]) -> None:
    """Add the options of ``flashblocks incident`` to *parser*."""
    parser.description = (
        "Show each conductor's events and actions around the last leader change. A conductor keeps its last few "
        "thousand of them (about 90 seconds) in memory. A killed conductor has lost its events, but those of the "
        "others show what they observed."
    )
    parser.add_argument(
        "--save",
        metavar="DIR",
        type=Path,
        help="save all events in this directory, including those of op-nodes, rollup-boosts and proxies "
        "(default: do not save)",
    )
    parser.add_argument(
        "--from",
        metavar="DIR",
        type=Path,
        dest="kept",
        help="read events saved with --save from this directory (default: query the running cluster)",
    )
    parser.add_argument(
        "--seconds", type=float, default=1.0, help="seconds to show before and after the new leader claimed its epoch"
    )
    add_jwt_secret_option(parser)
    add_name_option(parser)
    parser.add_argument("--json", action="store_true", help="print the timeline as JSON")


def run(options: argparse.Namespace) -> int:
    """Fetch or load the stories, save them if requested, and print the timeline."""
    from flashblocks.conductor.transcript import format_transcript, last_claim_time, transcript_lines
    from flashblocks.story import read_story

    if not options.seconds >= 0:
        raise CommandError(f"--seconds {options.seconds:g}: must be 0 or more", 2)
    if options.kept:
        stories = _load_stories(options.kept)
    else:
        directory = find_cluster(options.name)
        stories = asyncio.run(_fetch_stories(options, directory, load_endpoints(directory)))
    if options.save is not None:
        _save_stories(options.save, stories)
    moments_by_node = {}
    for node, story in stories.items():
        if COMPONENT_SEPARATOR in node:
            continue
        try:
            _, moments, ahead_s = read_story(story)
        except (ValueError, KeyError, TypeError, AttributeError, RecursionError) as error:
            raise CommandError(f"cannot read the events of {node}: {error}") from None
        moments_by_node[node] = [moment._replace(now=moment.now + ahead_s) for moment in moments]
    claim = last_claim_time(moments_by_node)
    if claim is None:
        raise CommandError("no leader change found; conductors keep only the last minute or two of events")
    found = transcript_lines(moments_by_node, claim - options.seconds, claim + options.seconds)
    if options.json:
        print_json({"claimed_at": claim, "lines": msgspec.to_builtins(found)})
    else:
        at = time.strftime("%H:%M:%S", time.localtime(claim))
        print_line(
            f"Seconds relative to the epoch claim at {at}; -> marks an action.\n"
            f"{CLASS_NAME.sub(_in_words, format_transcript(found, claim))}".rstrip()
        )
    return 0


def _in_words(class_name: re.Match[str]) -> str:
    """Turn `StateChangedEvent` into `state changed`."""
    words = re.findall(r"[A-Z][a-z]+", class_name[0].removesuffix("Event").removesuffix("Action"))
    return " ".join(words).lower()


async def _fetch_stories(options: argparse.Namespace, directory: RunDirectory, cluster: Endpoints) -> Stories:
    from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcNoResponse, RpcRejected
    from flashblocks.wire.jwt import derive_stream_secret

    secret = read_cluster_secret(directory, cluster, options.jwt_secret)
    await wait_for_last_failover(directory)

    async def fetch(name: str, url: str, path: str = "") -> tuple[str, Sequence[str]] | None:
        # Proxies authenticate cluster members with a derived secret.
        credential = derive_stream_secret(secret) if path else secret
        client = RpcClient(url, jwt_secret=credential, timeout_s=RESPONSE_S_MAX, signs_reads=bool(path))
        try:
            if not path:
                return name, await client.call("flashblocks_story")
            status, text = await client.get(path)
            if status != HTTPStatus.OK:
                raise RpcRejected(status, text.decode(errors="replace"))
            return name, text.decode().splitlines()
        except (RpcRejected, RpcNoResponse) as error:
            print_notice(f"cannot fetch the events of {name}: {error}")
            return None
        finally:
            await client.close()

    requests = [fetch(group.name, group.conductor.rpc) for group in cluster.groups]
    if options.save is not None:
        for group in cluster.groups:
            urls = {"op-node": group.actors["op-node"].rpc, "rollup-boost": group.actors["rollup-boost"].debug}
            requests += [fetch(f"{group.name}{COMPONENT_SEPARATOR}{component}", url) for component, url in urls.items()]
        for number, url in enumerate(cluster.stream):
            requests.append(fetch(f"proxy-{number}{COMPONENT_SEPARATOR}websocket-proxy", _http_origin(url), "/story"))
    started = []
    for request in requests:
        started.append(asyncio.create_task(request))
        await asyncio.wait(started[-1:], timeout=STAGGER_S_MAX)
    found = dict(response for response in await asyncio.gather(*started) if response is not None)
    if all(COMPONENT_SEPARATOR in name for name in found):
        raise CommandError("no conductor responded; check: flashblocks status")
    return found


def _save_stories(directory: Path, stories: Stories) -> None:
    try:
        directory.mkdir(parents=True, exist_ok=True)
        for node, story in stories.items():
            (directory / f"{node}{SUFFIX}").write_text("\n".join(story) + "\n")
    except OSError as error:
        raise CommandError(f"--save {directory}: {error.strerror}") from None
    print_notice(f"saved the events of {len(stories)} components in {directory}")


def _http_origin(url: str) -> str:
    parts = urlsplit(url)
    return f"http{parts.scheme[2:]}://{parts.netloc}"


def _load_stories(directory: Path) -> Stories:
    try:
        found: Stories = {
            path.name.removesuffix(SUFFIX): read_text(path).splitlines() for path in directory.glob(f"*{SUFFIX}")
        }
    except (OSError, FileError) as error:
        raise CommandError(f"--from {directory}: {error}") from None
    if not found:
        raise CommandError(f"--from {directory}: no *{SUFFIX} files found")
    return found
