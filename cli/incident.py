"""``flashblocks incident``: what every conductor took in and decided around the last change of leader."""

from __future__ import annotations

import argparse
import asyncio
import time
from collections.abc import Sequence
from http import HTTPStatus
from pathlib import Path
from urllib.parse import urlsplit

import msgspec

from flashblocks.cli.output import CommandError, note, say, say_json
from flashblocks.cli.running import add_name, endpoints, find, secret_of

ANSWER_S_MAX = 20.0
SUFFIX = ".story.jsonl"
OTHERS = {"op-node": "rpc", "rollup-boost": "debug"}
OF_ANOTHER = "."
"""Between a name and the component that is no conductor: `sequencer-0.op-node`."""

Stories = dict[str, Sequence[str]]


def configure(parser: argparse.ArgumentParser, _: list[str]) -> None:
    """Add the options."""
    parser.description = (
        "Each conductor keeps its last few thousand facts and decisions in memory, about a minute and a half. One that "
        "was killed has lost its own; the others tell what they saw of it. What op-nodes, rollup-boosts and "
        "websocket-proxies remember is kept with --save as well."
    )
    parser.add_argument("--save", metavar="DIR", type=Path, help="keep all of it, a file for each component")
    parser.add_argument("--from", metavar="DIR", type=Path, dest="kept", help="read what was kept there instead")
    parser.add_argument("--seconds", type=float, default=1.0, help="how much before and after the new leader's claim")
    parser.add_argument("--jwt-secret", metavar="FILE", help="the cluster's secret (default: in its data directory)")
    add_name(parser)
    parser.add_argument("--json", action="store_true", help="machine-readable")


def run(options: argparse.Namespace) -> int:
    """Ask, keep and show."""
    from flashblocks.conductor.transcript import format_transcript, last_claim_time, transcript_lines
    from flashblocks.story import read_story

    stories = _kept(options.kept) if options.kept else asyncio.run(_ask(options))
    if options.save is not None:
        _save(options.save, stories)
    told = {}
    for node, story in stories.items():
        if OF_ANOTHER in node:
            continue
        try:
            _, moments, ahead_s = read_story(story)
        except (ValueError, KeyError, TypeError, AttributeError) as error:
            raise CommandError(f"the story of {node} cannot be read: {error}") from None
        told[node] = [moment._replace(now=moment.now + ahead_s) for moment in moments]
    claim = last_claim_time(told)
    if claim is None:
        raise CommandError("no conductor remembers a change of leader: it was more than a minute or two ago")
    found = transcript_lines(told, claim - options.seconds, claim + options.seconds)
    if options.json:
        say_json({"claimed_at": claim, "lines": msgspec.to_builtins(found)})
    else:
        at = time.strftime("%H:%M:%S", time.localtime(claim))
        say(
            f"Seconds before and after the claim of {at}; -> is what was decided.\n{format_transcript(found, claim)}".rstrip()
        )
    return 0


async def _ask(options: argparse.Namespace) -> Stories:
    from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcNoResponse, RpcRejected
    from flashblocks.wire.jwt import derive_stream_secret

    directory = find(options.name)
    told = endpoints(directory)
    secret = secret_of(directory, told, options.jwt_secret)

    async def ask(name: str, url: str, path: str = "") -> tuple[str, Sequence[str]] | None:
        shown = derive_stream_secret(secret) if path else secret  # a proxy knows the cluster's own by their places
        client = RpcClient(url, jwt_secret=shown, timeout_s=ANSWER_S_MAX)
        try:
            if not path:
                return name, await client.call("flashblocks_story")
            status, text = await client.get(path)
            if status != HTTPStatus.OK:
                raise RpcRejected(status, text.decode(errors="replace"))
            return name, text.decode().splitlines()
        except (RpcRejected, RpcNoResponse) as error:
            note(f"{name} tells nothing: {error}")
            return None
        finally:
            await client.close()

    asked = [ask(group["name"], group["actors"]["conductor"]["rpc"]) for group in told["groups"]]
    if options.save is not None:
        for group in told["groups"]:
            doors = ((component, group["actors"].get(component, {}).get(door)) for component, door in OTHERS.items())
            asked += [ask(f"{group['name']}{OF_ANOTHER}{component}", url) for component, url in doors if url]
        for number, url in enumerate(told["stream"]):
            asked.append(ask(f"proxy-{number}{OF_ANOTHER}websocket-proxy", _web(url), "/story"))
    found = dict(answer for answer in await asyncio.gather(*asked) if answer is not None)
    if all(OF_ANOTHER in name for name in found):
        raise CommandError("no conductor answers; look at: flashblocks status")
    return found


def _save(directory: Path, stories: Stories) -> None:
    try:
        directory.mkdir(parents=True, exist_ok=True)
        for node, story in stories.items():
            (directory / f"{node}{SUFFIX}").write_text("\n".join(story) + "\n")
    except OSError as error:
        raise CommandError(f"--save {directory}: {error.strerror}") from None
    note(f"what {len(stories)} components remember is in {directory}")


def _web(url: str) -> str:
    parts = urlsplit(url)
    return f"http{parts.scheme[2:]}://{parts.netloc}"


def _kept(directory: Path) -> Stories:
    try:
        found: Stories = {
            path.name.removesuffix(SUFFIX): path.read_text().splitlines() for path in directory.glob(f"*{SUFFIX}")
        }
    except (OSError, UnicodeDecodeError) as error:
        raise CommandError(f"--from {directory}: {error}") from None
    if not found:
        raise CommandError(f"--from {directory}: there is no file *{SUFFIX}")
    return found
