"""Decide what to ask which fork endpoint, when to ask again, and when to give up.

A query proceeds in attempts. Each sends the calls that are still unanswered to one endpoint. Answers are kept, and only
attempts without progress count. Backoff belongs to the query, so one query's failure delays no other.
"""

import abc
from collections.abc import Callable, Sequence
from typing import Any, ClassVar, Final

import msgspec

from flashblocks.execution.state.fork_import import FetchedState
from flashblocks.fork.endpoint import AVOID_S, BATCH_SIZES, Endpoint, smaller_batch
from flashblocks.fork.failures import LIMIT_EXCEEDED, Failure, FailureKind
from flashblocks.fork.pacing import RETRY_AFTER_S_MAX, Pacer
from flashblocks.fork.requests import (
    BlockRef,
    RpcRequest,
    StateAnswers,
    StateKey,
    access_hint_request,
    parse_access_hint,
)
from flashblocks.wire.hexadecimal import WireError, data, quantity

INITIAL_BACKOFF_S: Final = 0.1
BACKOFF_S_MAX: Final = 10.0
ATTEMPTS_MAX: Final = 10
"""Attempts in a row without progress at one endpoint, which take about half a minute."""
STALL_S_MAX: Final = 45.0
RATE_LIMITED_S_MAX: Final = 90.0
"""Long enough to outlast a limit per minute."""
SIMPLIFY_AFTER_ATTEMPTS: Final = 2
"""After this many attempts, the form of the request may be the cause, whatever the error says."""
NULL_ATTEMPTS_MAX: Final = 3

_LASTING: Final = (FailureKind.STATE_PRUNED, FailureKind.UNAUTHORIZED, FailureKind.WRONG_URL)
_PASSING: Final = (FailureKind.RATE_LIMITED, FailureKind.DOWN, FailureKind.UNREACHABLE)
_PAUSED: Final = Failure(FailureKind.RATE_LIMITED, "it rejects all calls")
_ADVICE: Final = {
    FailureKind.STATE_PRUNED: "Full nodes keep only the last few minutes of state: use an archive endpoint, or fork a "
    "newer block. State that was already fetched stays cached on this disk",
    FailureKind.RATE_LIMITED: "Try again later, add another --fork URL, or leave room for the key's other users with "
    "--fork-rate",
}


class _Retries(msgspec.Struct):
    """A query's attempts at one endpoint since its last progress."""

    failure: Failure
    since_s: float
    attempts: int = 0
    rate_limits: int = 0
    retry_at_s: float = 0.0
    exhausted: bool = False


class Query(abc.ABC):
    """Calls that belong together, and their retries."""

    is_own: ClassVar[bool] = True
    """Whether the fork needs the answer itself. Only then is a failure held against the endpoint."""

    def __init__(self) -> None:
        self._retries: dict[int, _Retries] = {}
        self._failure: Failure | None = None
        self._progressed = False
        self._batch_was_rejected = False
        self._started_s = 0.0

    @property
    @abc.abstractmethod
    def remaining(self) -> int:
        """The number of values that are still missing."""

    @abc.abstractmethod
    def _requests(self, endpoint: Endpoint) -> list[RpcRequest]:
        """Return the calls of the next attempt."""

    @abc.abstractmethod
    def _accept(self, endpoint: Endpoint, request: RpcRequest, result: Any) -> None:
        """Keep a result. Raises WireError if it is unusable."""

    def _adapt(self, endpoint: Endpoint, request: RpcRequest, failure: Failure) -> bool:
        """Learn from a failure, and return whether the next attempt will ask in a simpler way."""
        return False

    def _attempts_max(self, kind: FailureKind) -> int:
        # A load balancer may hide one node that is pruned or misconfigured, so even these get a few seconds.
        return 7 if kind in _LASTING else ATTEMPTS_MAX

    def choose(self, endpoints: Sequence[Endpoint], pacer: Pacer, now: float) -> tuple[Endpoint, float] | None:
        """Return the endpoint for the next attempt and the seconds to wait first, or None to give up."""

        def wait_s(endpoint: Endpoint) -> float:
            retries = self._retries.get(endpoint.index)
            return max(now, pacer.paces[endpoint.index].paused_until_s, retries.retry_at_s if retries else now) - now

        exhausted = {index for index, retries in self._retries.items() if retries.exhausted}
        usable = [endpoint for endpoint in endpoints if endpoint.index not in exhausted]
        best = min(usable, key=lambda each: (wait_s(each), each.avoid_until_s > now), default=None)
        return None if best is None else (best, wait_s(best))

    def begin_attempt(self, endpoint: Endpoint, now: float) -> list[RpcRequest]:
        """Return the calls to send."""
        endpoint.expire_restrictions(now)
        self._failure = None
        self._progressed = False
        self._started_s = now
        requests = self._requests(endpoint)
        if self._batch_was_rejected:  # rejected batches may count against the rate, so try the new size with one
            self._batch_was_rejected = False
            return requests[: self.batch_size(endpoint)]
        return requests

    def batch_size(self, endpoint: Endpoint) -> int:
        """Return how many calls the next batch may have."""
        step = min(self._attempts(endpoint) // SIMPLIFY_AFTER_ATTEMPTS, len(BATCH_SIZES) - 1)
        return min(endpoint.capabilities.calls_per_batch, BATCH_SIZES[step])

    def rate_limit(self, endpoint: Endpoint, outcomes: Sequence[Any]) -> Failure | None:
        """Return the failure, if any, for which all queries must slow down.

        A user's call counts only once, because the endpoint may be limiting just that method.
        """
        retries = self._retries.get(endpoint.index)
        if not self.is_own and retries is not None and retries.rate_limits:
            return None
        return next((one for one in outcomes if isinstance(one, Failure) and self._is_rate_limit(one)), None)

    def record(self, endpoint: Endpoint, requests: Sequence[RpcRequest], outcomes: Sequence[Any]) -> bool:
        """Take the result or `Failure` of each call of a batch. Return whether to send the attempt's other calls."""
        accepted = False
        for request, outcome in zip(requests, outcomes, strict=True):
            if not isinstance(outcome, Failure):
                try:
                    self._accept(endpoint, request, outcome)
                except WireError as error:
                    self._failure = Failure(
                        FailureKind.LAGGING if outcome is None else FailureKind.REJECTED, str(error)
                    )
                else:
                    accepted = self._progressed = True
            elif outcome.kind is FailureKind.BATCH_TOO_LARGE and len(requests) > 1:
                known = endpoint.capabilities
                known.calls_per_batch = min(known.calls_per_batch, smaller_batch(len(requests)))
                self._batch_was_rejected = self._progressed = True
            elif self._adapt(endpoint, request, outcome):
                self._progressed = True
            elif self._failure is None or not self._is_rate_limit(outcome):
                self._failure = outcome
        return accepted

    def end_attempt(self, endpoint: Endpoint, now: float) -> None:
        """Schedule the next attempt at this endpoint, or rule it out. An attempt without calls met a pause."""
        if self._progressed:
            self._retries.pop(endpoint.index, None)
            if self.is_own:
                endpoint.avoid_until_s = 0.0
            return
        failure = self._failure or _PAUSED
        retries = self._retries.setdefault(endpoint.index, _Retries(failure, self._started_s))
        if self._failure is not None:
            retries.failure = failure
        asked_s = min(failure.retry_after_s, RETRY_AFTER_S_MAX)
        if self._is_rate_limit(failure):
            if not self.is_own and self._failure is not None:  # otherwise the pacer decides when to continue
                retries.retry_at_s = now + max(asked_s, _backoff_s(retries.rate_limits))
                retries.rate_limits += 1
            retries.exhausted = now - retries.since_s >= RATE_LIMITED_S_MAX
            return
        retries.retry_at_s = now + max(asked_s, _backoff_s(retries.attempts))
        retries.attempts += 1
        stalled = retries.attempts > SIMPLIFY_AFTER_ATTEMPTS and now - retries.since_s >= STALL_S_MAX
        retries.exhausted = stalled or retries.attempts >= self._attempts_max(failure.kind)
        if self.is_own:
            endpoint.avoid_until_s = now + AVOID_S

    def last_failure(self, endpoint: Endpoint) -> Failure | None:
        """Return the latest failure at this endpoint that still holds the query up."""
        retries = self._retries.get(endpoint.index)
        return self._failure if retries is None else retries.failure

    def explain(self, endpoints: Sequence[Endpoint]) -> str:
        """Return why the query gave up, in each endpoint's own words, with advice where there is any."""
        failures = [(each, self._retries[each.index].failure) for each in endpoints if each.index in self._retries]
        advice = dict.fromkeys(_ADVICE[failure.kind] for _, failure in failures if failure.kind in _ADVICE)
        return ". ".join(["; ".join(describe_failure(*pair) for pair in failures), *advice])

    def _is_rate_limit(self, failure: Failure) -> bool:
        return failure.kind is FailureKind.RATE_LIMITED

    def _attempts(self, endpoint: Endpoint) -> int:
        retries = self._retries.get(endpoint.index)
        return 0 if retries is None else retries.attempts


def _backoff_s(earlier_failures: int) -> float:
    return min(INITIAL_BACKOFF_S * 2.0**earlier_failures, BACKOFF_S_MAX)


def describe_failure(endpoint: Endpoint, failure: Failure) -> str:
    """Return one line about a failure, without the API key."""
    return f"{endpoint.display_name}: {failure.kind.value} ({failure.text})"


class CallsQuery(Query):
    """Fixed calls. `parse(request, result)` returns what to keep in `results`, or raises WireError to ask again."""

    def __init__(self, requests: Sequence[RpcRequest], parse: Callable[[RpcRequest, Any], Any]) -> None:
        super().__init__()
        self._missing = [request._replace(subject=number) for number, request in enumerate(requests)]
        self._parse = parse
        self.results: list[Any] = [None] * len(requests)

    @property
    def remaining(self) -> int:
        """The number of unanswered calls."""
        return len(self._missing)

    def _requests(self, endpoint: Endpoint) -> list[RpcRequest]:
        return list(self._missing)

    def _accept(self, endpoint: Endpoint, request: RpcRequest, result: Any) -> None:
        self.results[request.subject] = self._parse(request, result)
        self._missing.remove(request)


class FirstQuery(CallsQuery):
    """The first calls to an endpoint. A mistake in the URL is reported quickly, and a repeated null is a result."""

    def _accept(self, endpoint: Endpoint, request: RpcRequest, result: Any) -> None:
        is_block = request.method.startswith("eth_getBlock")
        if result is None and is_block and self._attempts(endpoint) >= NULL_ATTEMPTS_MAX:
            self._missing.remove(request)
        else:
            super()._accept(endpoint, request, result)

    def _attempts_max(self, kind: FailureKind) -> int:
        return 4 if kind in (*_LASTING, FailureKind.UNREACHABLE) else ATTEMPTS_MAX


class StateQuery(Query):
    """Accounts and slots of the forked block. `on_state` receives them as they become complete."""

    def __init__(self, keys: Sequence[StateKey], pin: BlockRef, on_state: Callable[[FetchedState], None]) -> None:
        super().__init__()
        self._answers = StateAnswers(keys)
        self._pin = pin
        self._on_state = on_state
        self._by_hash = True
        self._has_block: set[int] = set()  # the endpoints whose block at the pinned number is the pinned one

    @property
    def remaining(self) -> int:
        """The number of missing balances, nonces, codes and slots."""
        return self._answers.remaining

    def record(self, endpoint: Endpoint, requests: Sequence[RpcRequest], outcomes: Sequence[Any]) -> bool:
        """Take a batch's outcomes, and pass on the state that they complete."""
        proceed = super().record(endpoint, requests, outcomes)
        parts = self._answers.take_complete()
        if parts.accounts or parts.slots:
            self._on_state(parts)
        return proceed

    def _requests(self, endpoint: Endpoint) -> list[RpcRequest]:
        known = endpoint.capabilities
        # Endpoints reject a block hash with all kinds of errors, so a query that is stuck tries both forms in turn.
        attempts = self._attempts(endpoint)
        self._by_hash = known.by_hash != (attempts >= SIMPLIFY_AFTER_ATTEMPTS and attempts % 2 == 0)
        if not self._by_hash and endpoint.index not in self._has_block:
            return [RpcRequest("eth_getBlockByNumber", [quantity(self._pin.number), False])]
        proofs = known.has_proofs and known.calls_per_batch == 1
        return self._answers.requests(self._pin.block_parameter(by_hash=self._by_hash), proofs=proofs)

    def _accept(self, endpoint: Endpoint, request: RpcRequest, result: Any) -> None:
        if request.method == "eth_getBlockByNumber":
            if not isinstance(result, dict) or result.get("hash") != data(self._pin.hash):
                raise WireError(f"it has {'a different' if result else 'no'} block at number {self._pin.number}")
            self._has_block.add(endpoint.index)
            return
        try:
            self._answers.accept(request, result)
        except WireError:
            endpoint.capabilities.has_proofs &= request.method != "eth_getProof"
            raise
        endpoint.capabilities.by_hash = self._by_hash

    def _adapt(self, endpoint: Endpoint, request: RpcRequest, failure: Failure) -> bool:
        if request.method == "eth_getProof" and failure.kind is not FailureKind.RATE_LIMITED:
            endpoint.capabilities.has_proofs = False
            return True
        if failure.kind is FailureKind.BLOCK_HASH_UNSUPPORTED and self._by_hash and not self._attempts(endpoint):
            endpoint.capabilities.by_hash = False
            return True
        return False


class UserQuery(Query):
    """A user's call. The endpoint's error is the answer, unless it is known to pass or another endpoint may help."""

    is_own = False

    def __init__(self, request: RpcRequest) -> None:
        super().__init__()
        self._request = request
        self._answered = False
        self.outcome: Any = None
        """The result, or the `Failure` that is the answer."""

    @property
    def remaining(self) -> int:
        """1 until the call is answered."""
        return 0 if self._answered else 1

    def _requests(self, endpoint: Endpoint) -> list[RpcRequest]:
        return [self._request]

    def _accept(self, endpoint: Endpoint, request: RpcRequest, result: Any) -> None:
        self.outcome = result
        self._answered = True

    def _adapt(self, endpoint: Endpoint, request: RpcRequest, failure: Failure) -> bool:
        if (failure.error is not None and failure.kind not in _PASSING) or self._is_log_limit(failure):
            self.outcome = failure
            self._answered = failure.kind is FailureKind.CALL_FAILED
        return self._answered

    def _attempts_max(self, kind: FailureKind) -> int:
        return 7 if kind in (FailureKind.DOWN, FailureKind.UNREACHABLE) else 1

    def _is_rate_limit(self, failure: Failure) -> bool:
        return super()._is_rate_limit(failure) and not self._is_log_limit(failure)

    def _is_log_limit(self, failure: Failure) -> bool:
        """Return whether this is the bare "limit exceeded" with which some nodes reject a wide range of logs."""
        error = failure.error
        bare = error is not None and (error.code, failure.text.lower()) == (LIMIT_EXCEEDED, "limit exceeded")
        return bare and self._request.method == "eth_getLogs"


class HintQuery(Query):
    """The keys that a transaction will probably touch. A hint only saves round trips, so a failure ends it."""

    is_own = False

    def __init__(self, transaction: dict[str, Any], pin: BlockRef) -> None:
        super().__init__()
        self._transaction = transaction
        self._pin = pin
        self.keys: list[StateKey] | None = None

    @property
    def remaining(self) -> int:
        """1 until there is a hint, which may be empty."""
        return 1 if self.keys is None else 0

    def _requests(self, endpoint: Endpoint) -> list[RpcRequest]:
        known = endpoint.capabilities
        if not known.hint_methods:
            self.keys = []
            return []
        return [access_hint_request(known.hint_methods[0], self._transaction, self._pin, by_hash=known.by_hash)]

    def _accept(self, endpoint: Endpoint, request: RpcRequest, result: Any) -> None:
        self.keys = parse_access_hint(result)

    def _adapt(self, endpoint: Endpoint, request: RpcRequest, failure: Failure) -> bool:
        known = endpoint.capabilities
        if failure.kind is FailureKind.RATE_LIMITED:
            return False
        if failure.kind in (FailureKind.METHOD_UNSUPPORTED, FailureKind.UNAUTHORIZED):
            known.hint_methods = tuple(method for method in known.hint_methods if method != request.method)
        else:
            self.keys = []
        return True
