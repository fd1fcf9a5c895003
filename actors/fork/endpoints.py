"""Asking a live chain's endpoints: in as few requests as they take, again where they are busy, elsewhere where not."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Sequence
from typing import Any, Final

import aiohttp
import orjson

from flashblocks.fork.endpoint import (
    ATTEMPTS_MAX,
    LAGGING_ATTEMPTS_MAX,
    Endpoint,
    FailureKind,
    choose_endpoint,
    classify_failure,
    no_endpoint_message,
    parse_rpc_error,
    redact_secrets,
    url_origin,
)
from flashblocks.fork.requests import RpcRequest

ANSWER_S_MAX: Final = 20.0
REQUESTS_AT_ONCE_MAX: Final = 8
ANSWER_BYTES_MAX: Final = 64 * 1024 * 1024
LATE_S: Final = 0.5
MAY_FAIL: Final = ("eth_createAccessList", "debug_traceCall", "eth_getProof")
"""Methods that only save round trips."""


class NoAnswer(Exception):
    """No endpoint gives the value; the text says why and what to do, without any key of a URL."""


class _Failed(Exception):
    def __init__(self, trouble: FailureKind, text: str, wait_s: float = 0.0) -> None:
        super().__init__(text)
        self.trouble, self.wait_s = trouble, wait_s


class Endpoints:
    """The endpoints of one chain. `book(calls)` gives seconds to wait before so many calls, where a rate is kept."""

    def __init__(
        self,
        urls: Sequence[str],
        block: str,
        book: Callable[[int], float] = lambda calls: 0.0,
        tries_max: int = ATTEMPTS_MAX,
    ) -> None:
        self._tries_max = tries_max
        self.urls = list(urls)
        self.requests = 0
        """Round trips so far."""
        self._endpoints = [Endpoint(url) for url in urls]
        self._block, self._book = block, book
        self._session: aiohttp.ClientSession | None = None
        self._at_once = asyncio.Semaphore(REQUESTS_AT_ONCE_MAX)

    async def close(self) -> None:
        """Close the connections."""
        if self._session is not None:
            await self._session.close()
            self._session = None

    async def ask(self, make: Callable[[Endpoint], Sequence[RpcRequest]]) -> tuple[Endpoint, list[Any]]:
        """The results of what `make` wants to know of an endpoint, and which one told. Raises NoAnswer.

        All results are of one endpoint, so that they belong together. For a method that it may lack it gives None then.
        """
        late = 0
        text = ""
        tries = 0
        while tries < self._tries_max and late < LAGGING_ATTEMPTS_MAX:
            chosen = choose_endpoint(self._endpoints, time.monotonic())
            if chosen is None:
                raise NoAnswer(no_endpoint_message(self._endpoints, self._block))
            endpoint, wait_s = chosen
            await asyncio.sleep(wait_s)
            try:
                answers = await self._ask_one(endpoint, make(endpoint))
            except _Failed as failed:
                text = f"{endpoint.display_name}: {failed.trouble.value} ({redact_secrets(str(failed), self.urls)})"
                endpoint.record_failure(failed.trouble, time.monotonic(), failed.wait_s)
                if failed.trouble is FailureKind.LAGGING:
                    late += 1
                elif (
                    failed.trouble not in (FailureKind.BATCH_TOO_LARGE, FailureKind.BLOCK_HASH_UNSUPPORTED)
                    or endpoint.calls_per_batch == 1
                ):
                    tries += 1
                if failed.trouble is FailureKind.REJECTED and len(self.urls) == 1:
                    break
                continue
            endpoint.record_success()
            return endpoint, answers
        raise NoAnswer(f"no answer about {self._block}: {text}")

    async def _ask_one(self, endpoint: Endpoint, questions: Sequence[RpcRequest]) -> list[Any]:
        size = endpoint.calls_per_batch
        parts = [questions[at : at + size] for at in range(0, len(questions), size)]
        tasks = [asyncio.ensure_future(self._request(endpoint, part)) for part in parts]
        try:
            answers = await asyncio.gather(*tasks)
        except BaseException:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
            raise
        return [answer for part in answers for answer in part]

    async def _request(self, endpoint: Endpoint, questions: Sequence[RpcRequest]) -> list[Any]:
        async with self._at_once:
            await asyncio.sleep(self._book(len(questions)))
            calls = [
                {"jsonrpc": "2.0", "id": number, "method": asked.method, "params": asked.params}
                for number, asked in enumerate(questions)
            ]
            answer = await self._post(endpoint.url, calls if endpoint.calls_per_batch > 1 else calls[0])
        if endpoint.calls_per_batch == 1:
            answer = [answer]
        if not isinstance(answer, list) or len(answer) != len(calls):
            _, text = parse_rpc_error(answer if isinstance(answer, dict) else None) or (0, "")
            trouble = classify_failure(text) if isinstance(answer, dict) and text else FailureKind.BATCH_TOO_LARGE
            raise _Failed(
                trouble if trouble is FailureKind.RATE_LIMITED else FailureKind.BATCH_TOO_LARGE,
                text or "no list of answers",
            )
        by_number = {each.get("id"): each for each in answer if isinstance(each, dict)}
        return [_result(asked, by_number.get(number)) for number, asked in enumerate(questions)]

    async def _post(self, url: str, body: Any) -> Any:
        self.requests += 1
        if self._session is None:
            self._session = aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=ANSWER_S_MAX))
        try:
            sent = {"Content-Type": "application/json"}
            async with self._session.post(
                url, data=orjson.dumps(body), headers=sent, allow_redirects=False
            ) as response:
                raw = await response.content.read(ANSWER_BYTES_MAX)
                while not response.content.at_eof() and len(raw) < ANSWER_BYTES_MAX:
                    raw += await response.content.read(ANSWER_BYTES_MAX - len(raw))
        except (TimeoutError, aiohttp.ClientError, OSError, ValueError) as error:
            raise _Failed(FailureKind.DOWN, type(error).__name__) from None
        try:
            answer = orjson.loads(raw)
        except orjson.JSONDecodeError:
            answer = None
        if response.status != 200 and not isinstance(answer, list):
            _, text = parse_rpc_error(answer) or (0, "")
            wait = response.headers.get("Retry-After", "")
            wait_s = float(wait) if wait.isascii() and wait.isdigit() else 0.0
            raise _Failed(
                classify_failure(text, status=response.status), f"HTTP {response.status} {text}".strip(), wait_s
            )
        if answer is None:
            raise _Failed(FailureKind.DOWN, "the answer is not JSON")
        return answer


def _result(asked: RpcRequest, answer: Any) -> Any:
    error = parse_rpc_error(answer)
    if error is None:
        return answer.get("result")
    code, text = error
    trouble = classify_failure(text, code=code)
    if asked.method in MAY_FAIL and trouble is not FailureKind.RATE_LIMITED:
        # Without the method nobody asks for it again. Else the transaction is why: its sender has no money there, say.
        return None if trouble in (FailureKind.METHOD_UNSUPPORTED, FailureKind.UNAUTHORIZED) else {}
    raise _Failed(trouble, f"{asked.method}: {text}")


def shown(urls: Sequence[str]) -> list[str]:
    """The endpoints by host alone, for people and files."""
    return [url_origin(url) for url in urls]
