"""A chat service. A user is present in a room for as long as their WebSocket is open."""

import asyncio
import contextlib
import os
import uuid

import quorate
from fastapi import FastAPI, WebSocket

import store


@contextlib.asynccontextmanager
async def lifespan(app):
    endpoints = os.environ.get("QUORATE_ENDPOINTS", "http://127.0.0.1:7401")
    async with quorate.Client(endpoints) as app.state.registry:
        yield


app = FastAPI(lifespan=lifespan)


@app.websocket("/rooms/{room}/{user}")
async def chat(socket: WebSocket, room: str, user: str):
    group = app.state.registry.group(f"chat/rooms/{room}")
    async with group.join(uuid.uuid4().hex, meta={"user": user}):
        await socket.accept()
        async for text in socket.iter_text():
            await asyncio.to_thread(store.add_message, room, text)


# FastAPI runs a plain function in a thread, so it may block.
@app.get("/rooms/{room}")
def show(room: str):
    members = app.state.registry.group(f"chat/rooms/{room}").members()
    users = {member.meta["user"] for member in members}
    words, _ = store.read_total(room)
    return {"present": sorted(users), "words": words}
