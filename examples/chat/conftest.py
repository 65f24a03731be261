import os
import re
import subprocess

import pytest


@pytest.fixture
def endpoint(tmp_path):
    program = os.environ.get("QUORATE", "quorate")
    serve = [program, "serve", "--http", "127.0.0.1:0", "--peer", "127.0.0.1:0"]
    serve += ["--data", tmp_path / "quorate", "--exit-with-stdin"]
    with subprocess.Popen(serve, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as server:
        address = re.search(r"http://(\S+)", server.stdout.readline().decode())[1]
        subprocess.run([program, "health", "--ready", "--wait=30", "--http", address], check=True)
        yield f"http://{address}"


@pytest.fixture(autouse=True)
def environment(endpoint, tmp_path, monkeypatch):
    monkeypatch.setenv("QUORATE_ENDPOINTS", endpoint)
    monkeypatch.setenv("CHAT_DATABASE", str(tmp_path / "chat.db"))
