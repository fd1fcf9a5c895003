import pytest

from flashblocks.wire.urls import redact_secrets, split_credentials


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("no status from http://team:pw@host:1/a?b; retry", "no status from http://host:1/a?b; retry"),
        ("ws://a:1,wss://team:p@w/#?'@b:2,WS://token@c", "ws://a:1,wss://b:2,WS://c"),
        ("redis://:pw@host", "redis://host"),
        ("got 'team:pw@host:1'", "got 'host:1'"),
        ("--rpc=http:/team:pw@host http//team:pw@host", "--rpc=host http//host"),
        ('{"url":"http://team:pw@a:1","to":"me@b"}', '{"url":"http://a:1","to":"me@b"}'),
    ],
)
def test_credentials_are_removed_from_any_text(text, expected):
    assert redact_secrets(text) == expected


@pytest.mark.parametrize(
    "text", ["enode://ab12@10.0.0.1:30303", "ssh ubuntu@head:22", "https://host/@user", "http://a:1 denim@+60s"]
)
def test_other_text_stays(text):
    assert redact_secrets(text) == text


@pytest.mark.parametrize(
    ("url", "expected"),
    [
        ("ws://a:b%40@host/@c", ("ws://host/@c", {"Authorization": "Basic YTpiQA=="})),
        ("http://a:b@@[::1]:1", ("http://[::1]:1", {"Authorization": "Basic YTpiQA=="})),
        ("https://token@host", ("https://host", {"Authorization": "Basic dG9rZW46"})),
        ("http://host/@c", ("http://host/@c", {})),
    ],
)
def test_credentials_become_a_header(url, expected):
    assert split_credentials(url) == expected
