"""Classification of provider errors, and the removal of API keys from them."""

import pytest

from flashblocks.fork.failures import FailureKind, HttpResponse, classify_failure, split_response
from flashblocks.wire.urls import redact_secrets, url_origin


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
        ("execution reverted", FailureKind.CALL_FAILED),
        ("batch limit exceeded", FailureKind.BATCH_TOO_LARGE),
        ("15/second request limit reached - reduce calls per second", FailureKind.RATE_LIMITED),
        ("something new", FailureKind.REJECTED),
    ],
)
def test_classifies_provider_error_messages(text: str, kind: FailureKind):
    assert classify_failure(text, code=-32000) is kind


def test_classifies_error_codes_and_http_statuses():
    assert classify_failure("whatever", code=-32601) is FailureKind.METHOD_UNSUPPORTED
    assert classify_failure("", status=429) is FailureKind.RATE_LIMITED
    assert classify_failure("", status=401) is FailureKind.UNAUTHORIZED
    assert classify_failure("<html>", status=502) is FailureKind.DOWN


def test_matches_answers_by_id_and_gives_the_others_the_error_of_the_batch():
    body = b'[{"id": 2, "result": null}, {"id": 0, "error": {"code": -32600, "message": "batch too large"}}]'
    first, second, third = split_response(HttpResponse(200, body), 3, [])
    assert (first.kind, second.kind, third) == (FailureKind.BATCH_TOO_LARGE, FailureKind.BATCH_TOO_LARGE, None)


@pytest.mark.parametrize("body", [b"", b"7", b"{}", b"[]", b"[7]", b'{"id": 0}', b'[{"id": [], "result": 1}]'])
def test_malformed_response_is_a_passing_failure(body: bytes):
    assert split_response(HttpResponse(200, body), 1, [])[0].kind is FailureKind.DOWN


def test_redacts_url_secrets():
    urls = ["https://user:geheim-1@rpc.example:8443/v3/0123456789abcdef?apikey=zyxwvu987&x=1"]
    assert url_origin(urls[0]) == "https://rpc.example:8443"
    message = f"bad key zyxwvu987 for project 0123456789abcdef of geheim-1 at {urls[0]}"
    redacted = redact_secrets(message, urls)
    assert not any(secret in redacted for secret in ("zyxwvu987", "0123456789abcdef", "geheim-1"))
