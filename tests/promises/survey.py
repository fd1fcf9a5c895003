"""Survey of the public interface: options, RPC methods, `--json` keys and Python names."""

import argparse
import inspect
import json
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any
from unittest.mock import patch

import aiohttp

from flashblocks import client
from flashblocks.actors.component.registry import COMPONENTS
from flashblocks.chaos import api
from flashblocks.cli import pytest_plugin
from flashblocks.cli.main import COMMANDS, main
from flashblocks.wire import flashblock

RELEASED_FILE = Path(__file__).with_name("released.json")
"""The names that the previous release documents, by command or component; see `documented.py`."""
EXCESS_PARAMS = [None] * 30
"""More parameters than any method takes, so that a known method rejects the call without effect."""
METHOD_NOT_FOUND = -32601


def released(part: str) -> Any:
    """Return one section of `released.json`, such as ``options``, ``rpc`` or ``metrics``."""
    return json.loads(RELEASED_FILE.read_bytes())[part]


def missing(part: str, now: Mapping[str, Iterable[str]]) -> dict[str, list[str]]:
    """Return the released names of a section that *now* lacks."""
    gone = {name: sorted(set(words.split()) - set(now.get(name, ()))) for name, words in released(part).items()}
    return {name: words for name, words in gone.items() if words}


class _ParserCaptured(BaseException):
    """Raised in place of parsing, to get at a command's parser."""


def options() -> dict[str, list[str]]:
    """Return each command's options and their choices, such as ``--log-level=info``."""
    found: dict[str, list[str]] = {}
    for words in (*([command] for command in COMMANDS), *(["run", component] for component in COMPONENTS)):
        found.update(_options_of(" ".join(words), parser_of(words)))
    return found


def parser_of(words: list[str]) -> argparse.ArgumentParser:
    def stop(parser: argparse.ArgumentParser, *_: Any) -> None:
        raise _ParserCaptured(parser)

    with patch.object(argparse.ArgumentParser, "parse_args", stop):
        try:
            main(words)
        except _ParserCaptured as captured:
            parser: argparse.ArgumentParser = captured.args[0]
            return parser
    raise AssertionError(f"{words}: no parser")


def _options_of(command: str, parser: argparse.ArgumentParser) -> Iterator[tuple[str, list[str]]]:
    names: set[str] = set()
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            for word, below in action.choices.items():
                yield from _options_of(f"{command} {word}", below)
            continue
        names.update(action.option_strings)
        flag = action.option_strings[-1] if action.option_strings else action.dest
        names.update(f"{flag}={choice}" for choice in action.choices or ())
    yield command, sorted(names)


def servers(endpoints: Mapping[str, Any]) -> dict[str, str]:
    """Return the RPC URL of one component of each kind in ``endpoints.json``."""
    actors = endpoints["groups"][0]["actors"]
    found = {name: actor.get("rpc") or actor["engine"] for name, actor in actors.items()}
    found["rollup-boost debug"] = actors["rollup-boost"]["debug"]
    return {**found, "rpc-node": endpoints["rpc"]["http"], "ingress": endpoints["ingress"][0]["http"]}


async def known_methods(url: str, names: Iterable[str], token: str) -> list[str]:
    """Return the methods among *names* that the server at *url* implements."""
    known = []
    async with aiohttp.ClientSession(headers={"Authorization": f"Bearer {token}"}) as session:
        for name in names:
            request = {"jsonrpc": "2.0", "id": 1, "method": name, "params": EXCESS_PARAMS}
            async with session.post(url, json=request) as response:
                answer = await response.json(content_type=None)
            if (answer.get("error") or {}).get("code") != METHOD_NOT_FOUND:
                known.append(name)
    return known


def keys(value: Any, path: str = "") -> set[str]:
    """Return the paths of all keys, such as ``groups[].actors.conductor.rpc``."""
    if isinstance(value, dict):
        named = {f"{path}.{name}" if path else name: each for name, each in value.items()}
        return set(named).union(*(keys(each, name) for name, each in named.items()))
    if isinstance(value, list):
        return set().union(*(keys(each, f"{path}[]") for each in value))
    return set()


def missing_keys(command: str, *printed: Any) -> set[str]:
    """Return the released `--json` keys of a command that none of the *printed* values has."""
    return set(released("json")[command].split()).difference(*map(keys, printed))


def python_names() -> dict[str, list[str]]:
    """Return the public attributes and parameters of the Python API, by the module, class or function that has them."""
    endpoints = {"rpc": {"http": "", "ws": ""}, "stream": [], "chain_id": 0, "accounts": []}
    objects = {
        "Preconfirmation": client.Preconfirmation,
        "Flashblock": flashblock.Flashblock,
        "Flashblock.base": flashblock.FlashblockBase,
        "Flashblock.diff": flashblock.FlashblockDiff,
        "Flashblock.metadata": flashblock.FlashblockMetadata,
        "Preconfirmation.receipt": flashblock.FlashblockReceipt,
        "Account": api.Account,
        "Chain": api.Chain("", endpoints),
        "api.Host": api.Host("", ()),
        **{f"api.{each.__name__}": each for each in (api.Group, api.ActiveFault, api.Report, api.Schedule)},
    }
    methods = {name: each for name, each in vars(api.Chain).items() if inspect.isfunction(each) and name[0] != "_"}
    functions = {"api.connect": api.connect, "api.drill": api.drill, "Schedule.random": api.Schedule.random}
    functions |= {f"Chain.{name}": each for name, each in methods.items()}
    return {
        "api": api.__all__,
        **{name: _keywords(each) for name, each in functions.items()},
        "client": client.__all__,
        "pytest_plugin": [name for name in ("flashblocks", "flashblocks_clean") if hasattr(pytest_plugin, name)],
        **{each.__name__: _keywords(each) for each in (client.stream, client.preconfirmed)},
        **{name: [key for key in dir(each) if not key.startswith("_")] for name, each in objects.items()},
    }


def _keywords(function: Any) -> list[str]:
    """Return the names of a function's parameters, except that of ``*args``, which no caller can use."""
    parameters = inspect.signature(function).parameters.values()
    return [parameter.name for parameter in parameters if parameter.kind is not parameter.VAR_POSITIONAL]
