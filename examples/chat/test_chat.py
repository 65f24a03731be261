import contextlib
import subprocess
import sys
import threading
import time
import zlib
from concurrent.futures import ThreadPoolExecutor

import httpx2 as httpx
import pytest
import quorate
from fastapi.testclient import TestClient

import store
import web
import worker


def wait_until(condition):
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline, "the condition was not met in time"
        time.sleep(0.05)


@contextlib.contextmanager
def worker_process():
    with subprocess.Popen([sys.executable, worker.__file__]) as process:
        try:
            yield
        finally:
            process.terminate()
    assert process.returncode == 0


def test_a_user_is_present_while_connected_and_their_words_are_counted():
    with TestClient(web.app) as http, worker_process():
        with http.websocket_connect("/rooms/lobby/alice") as socket:
            socket.send_text("good morning")
            expected = {"present": ["alice"], "words": 2}
            wait_until(lambda: http.get("/rooms/lobby").json() == expected)
        wait_until(lambda: http.get("/rooms/lobby").json()["present"] == [])


def test_a_worker_that_has_lost_its_lease_cannot_overwrite_a_total(endpoint, monkeypatch):
    paused = threading.Event()
    resume = threading.Event()

    def count_slowly(text):
        paused.set()
        resume.wait(60)
        return len(text.split())

    monkeypatch.setattr(worker, "count_words", count_slowly)
    store.add_message("lobby", "good morning")

    with ThreadPoolExecutor() as threads, quorate.Client(endpoint) as client:
        pool = client.shards("chat", worker.SHARDS, grace=60)
        running = threads.submit(pool.run, worker.handle)
        assert paused.wait(60)
        pool.stop()

        # The paused handler is about to write a total of 2.
        for shard in client.names(prefix="chat/shards/"):
            httpx.delete(f"{endpoint}/v1/cp/leases/{shard.lease}")
        store.add_message("lobby", "to all of you")
        with worker_process():
            wait_until(lambda: store.read_total("lobby") == (6, 2))

        resume.set()
        running.result()
    assert store.read_total("lobby") == (6, 2)


def test_a_worker_locks_its_predecessor_out_before_it_reads(monkeypatch):
    store.add_message("lobby", "good morning")
    store.fence("lobby", token=7)
    shard = quorate.Shard(zlib.crc32(b"lobby") % worker.SHARDS, token=9)

    # The predecessor resumes after the worker has read the total, but before the worker writes.
    def count_during_a_late_write(text):
        shard.stop()
        with pytest.raises(store.Fenced):
            store.save_total("lobby", 100, 1, token=7)
        return len(text.split())

    monkeypatch.setattr(worker, "count_words", count_during_a_late_write)
    worker.handle(shard)
    assert store.read_total("lobby") == (2, 1)
