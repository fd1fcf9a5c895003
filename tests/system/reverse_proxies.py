"""Runs nginx and HAProxy with the configurations in examples/load-balancers."""

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import aiohttp

from flashblocks.actors.cluster.ports import can_listen
from tests.support.waiting import wait_until

ROOT = Path(__file__).parents[2]
FILES = {"haproxy": "haproxy.cfg", "nginx": "nginx.conf"}
PUBLIC_RPC = "http://127.0.0.1:8000"
PUBLIC_STREAM = "http://127.0.0.1:8000/ws"
NGINX_MAIN = "daemon off; user root; pid nginx.pid; error_log stderr; events {}\nhttp { access_log off;\n%s}"
NGINX_TEMPORARY = "".join(f"{kind}_temp_path .;" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))


def documented(program: str) -> str:
    return (ROOT / "examples/load-balancers" / FILES[program]).read_text()


@contextmanager
def running(program: str, configuration: str, directory: Path, port: int = 8000) -> Iterator[None]:
    file = directory / "proxy.conf"
    file.write_text(NGINX_MAIN % (NGINX_TEMPORARY + configuration) if program == "nginx" else configuration)
    options = ["-p", directory, "-e", "stderr", "-c", file] if program == "nginx" else ["-db", "-f", file]
    with subprocess.Popen([program, *options]) as process:
        try:
            wait_until(lambda: process.poll() is not None or not can_listen("127.0.0.1", port))
            assert process.poll() is None, f"{program} rejected the configuration"
            yield
        finally:
            process.terminate()


async def call(url: str, method: str, *params: Any, websocket: bool = False, **headers: str) -> Any:
    request = {"jsonrpc": "2.0", "id": 1, "method": method, "params": params}
    async with aiohttp.ClientSession(headers=headers) as session:
        if websocket:
            async with session.ws_connect(url) as link:
                await link.send_json(request)
                return await link.receive_json()
        async with session.post(url, json=request) as response:
            return await response.json()
