"""A worker that counts the words of the rooms in its shards. Run as many workers as you like."""

import os
import signal

import quorate

import store

SHARDS = int(os.environ.get("CHAT_SHARDS", "12"))


def count_words(text):
    return len(text.split())


def handle(shard):
    while shard.valid:
        if room := store.room_with_new_messages(shard.index, SHARDS):
            store.fence(room, shard.token)
            words, seen = store.read_total(room)
            for seen, text in store.messages_after(room, seen):
                words += count_words(text)
            store.save_total(room, words, seen, shard.token)
        else:
            shard.sleep(0.2)


if __name__ == "__main__":
    with quorate.Client(os.environ.get("QUORATE_ENDPOINTS", "http://127.0.0.1:7401")) as client:
        pool = client.shards("chat", SHARDS)
        for stop_signal in [signal.SIGINT, signal.SIGTERM]:
            signal.signal(stop_signal, lambda *_: pool.stop())
        print(f"sharing {SHARDS} shards; Ctrl-C hands them over", flush=True)
        pool.run(handle)
