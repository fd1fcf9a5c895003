"""`flashblocks watch` says why it prints nothing."""

import asyncio

from websockets.asyncio.server import serve

from flashblocks.cli.main import main


async def test_gives_up_once_the_url_is_rejected_as_malformed(capsys):
    async with serve(
        None, "127.0.0.1", 0, process_request=lambda peer, _: peer.respond(400, "no such\nfault")
    ) as server:
        url = f"ws://127.0.0.1:{server.sockets[0].getsockname()[1]}/ws?fault=gaps"
        assert await asyncio.to_thread(main, ["watch", "--url", url]) == 2
    assert capsys.readouterr().err == "flashblocks watch: the stream rejects the URL with HTTP 400: no such fault\n"


def test_names_the_cause_once_while_it_retries(monkeypatch, capsys):
    async def refused(urls, on_error):
        for _ in range(5):
            on_error(OSError("refused"))
        raise KeyboardInterrupt
        yield

    monkeypatch.setattr("flashblocks.cli.watch.follow_stream", refused)
    assert main(["watch", "--url", "ws://127.0.0.1:1/ws"]) == 130
    assert capsys.readouterr().err == "cannot connect to the stream (refused); still trying\n"
