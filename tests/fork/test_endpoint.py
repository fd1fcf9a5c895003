"""Classification of provider errors, and the resulting backoff and failover."""

import pytest

from flashblocks.fork.endpoint import (
    BACKOFF_S_MAX,
    Endpoint,
    FailureKind,
    choose_endpoint,
    classify_failure,
    no_endpoint_message,
    redact_secrets,
    url_origin,
)


@pytest.mark.parametrize(
    ("text", "kind"),
    [
        ("missing trie node 1234 (path ) state 0x12 is not available", FailureKind.STATE_PRUNED),  # geth
        ("distance to target block exceeds maximum proof window", FailureKind.STATE_PRUNED),  # reth
        ("state at block #1 is pruned", FailureKind.STATE_PRUNED),  # reth
        ("historical state 0xab is not available", FailureKind.STATE_PRUNED),
        ("header not found", FailureKind.LAGGING),
        ("Unknown block", FailureKind.LAGGING),
        ("Your app has exceeded its compute units per second capacity", FailureKind.RATE_LIMITED),
        ("daily request count exceeded, request rate limited", FailureKind.RATE_LIMITED),
        ("batch size too large", FailureKind.BATCH_TOO_LARGE),
        ("the method eth_createAccessList does not exist/is not available", FailureKind.METHOD_UNSUPPORTED),
        (
            "invalid argument 1: json: cannot unmarshal object into Go value of type string",
            FailureKind.BLOCK_HASH_UNSUPPORTED,
        ),
        ("Must be authenticated!", FailureKind.UNAUTHORIZED),
        ("execution reverted", FailureKind.REJECTED),
    ],
)
def test_classifies_provider_error_messages(text: str, kind: FailureKind):
    assert classify_failure(text, code=-32000) is kind


def test_classifies_error_codes_and_http_statuses():
    assert classify_failure("whatever", code=-32601) is FailureKind.METHOD_UNSUPPORTED
    assert classify_failure("", status=429) is FailureKind.RATE_LIMITED
    assert classify_failure("", status=401) is FailureKind.UNAUTHORIZED
    assert classify_failure("<html>", status=502) is FailureKind.DOWN


def test_shrinks_batches_and_falls_back_to_block_numbers():
    endpoint = Endpoint("http://one")
    sizes = []
    for _ in range(5):
        sizes.append(endpoint.calls_per_batch)
        endpoint.record_failure(FailureKind.BATCH_TOO_LARGE, 0.0)
    assert sizes == [100, 25, 6, 1, 1]
    endpoint = Endpoint("http://one")
    endpoint.record_failure(FailureKind.BLOCK_HASH_UNSUPPORTED, 0.0)
    assert not endpoint.by_hash and endpoint.backoff_until_s == 0


def test_rate_limit_backs_off_exponentially_and_honours_retry_after():
    endpoint = Endpoint("http://one")
    pauses = []
    for _ in range(10):
        endpoint.record_failure(FailureKind.RATE_LIMITED, 100.0)
        pauses.append(endpoint.backoff_until_s - 100.0)
    assert pauses == sorted(pauses) and pauses[0] < 0.2 and pauses[-1] == BACKOFF_S_MAX
    endpoint.record_failure(FailureKind.RATE_LIMITED, 100.0, 30.0)
    assert endpoint.backoff_until_s == 130.0


def test_prefers_the_first_endpoint_and_fails_over():
    one = Endpoint("http://one")
    two = Endpoint("http://two")
    assert choose_endpoint([one, two], 0.0) == (one, 0.0)
    one.record_failure(FailureKind.DOWN, 0.0)
    assert choose_endpoint([one, two], 0.0) == (two, 0.0)
    one.record_failure(FailureKind.STATE_PRUNED, 0.0)
    two.record_failure(FailureKind.UNAUTHORIZED, 0.0)
    assert choose_endpoint([one, two], 99.0) is None
    text = no_endpoint_message([one, two], "7")
    assert "archive" in text and "http://one" in text and "http://two" in text


def test_redacts_url_secrets():
    urls = ["https://user:geheim-1@rpc.example:8443/v3/0123456789abcdef?apikey=zyxwvu987&x=1"]
    assert url_origin(urls[0]) == "https://rpc.example:8443"
    message = f"bad key zyxwvu987 for project 0123456789abcdef of geheim-1 at {urls[0]}"
    redacted = redact_secrets(message, urls)
    assert not any(secret in redacted for secret in ("zyxwvu987", "0123456789abcdef", "geheim-1"))
