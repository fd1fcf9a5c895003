import pytest

from flashblocks.websocket_proxy.handshake import StreamRequest, parse_stream_request, pick_subprotocol
from flashblocks.websocket_proxy.limits import ApiKey, ConnectionLimits, Rejection

without_keys = ConnectionLimits(instance=1, per_ip=1)
with_keys = ConnectionLimits(instance=1, per_ip=1, api_keys=[ApiKey("shop", "k")])
not_found = Rejection(404, "not found")


@pytest.mark.parametrize(
    ("path", "limits", "public", "answer"),
    [
        ("/ws", without_keys, False, StreamRequest(None, None, None, False)),
        ("/ws/", without_keys, False, StreamRequest(None, None, None, False)),
        ("/ws/k", without_keys, False, not_found),  # key paths exist only if keys are configured
        ("/ws", with_keys, False, not_found),
        ("/ws", with_keys, True, StreamRequest(None, None, None, False)),
        ("/ws/k", with_keys, False, StreamRequest("k", None, None, False)),
        # `ConnectionLimits` returns the 401
        ("/ws/guess", with_keys, False, StreamRequest("guess", None, None, False)),
        ("/ws/k/filter", with_keys, False, StreamRequest("k", None, None, False)),
        ("/ws/k/other", with_keys, False, not_found),
        ("/ws/k/filter/more", with_keys, False, not_found),
        ("/", without_keys, False, not_found),
        ("/wsx", without_keys, False, not_found),
    ],
)
def test_parses_path(path, limits, public, answer):
    assert parse_stream_request(path, {}, limits, public=public) == answer


def test_the_query_chooses_format_filter_and_announcements():
    parameters = {"format": "brotli", "announce": "true", "addresses": "0x" + "11" * 20}
    request = parse_stream_request("/ws", parameters, without_keys, public=False)
    assert isinstance(request, StreamRequest) and request.filter is not None
    assert (request.format, request.announcements, request.filter.addresses) == ("brotli", True, {b"\x11" * 20})


@pytest.mark.parametrize("parameters", [{"format": "frame"}, {"format": "xml"}, {"topics": "0x1"}])
def test_bad_query_is_rejected_with_400(parameters):
    rejection = parse_stream_request("/ws", parameters, without_keys, public=False)
    assert isinstance(rejection, Rejection) and rejection.status == 400


def test_picks_first_supported_subprotocol():
    assert pick_subprotocol(["soap", "flashblocks.json-brotli.v1", "flashblocks.frame.v4"]) == (
        "flashblocks.json-brotli.v1"
    )
    assert pick_subprotocol(["soap"]) is None
    assert pick_subprotocol([]) is None
