"""A proxy that delays the bytes between servers: latency.py SECONDS PORT:TARGET_PORT ..."""

import asyncio
import contextlib
import sys
import time


async def forward(reader, writer, delay):
    in_flight = asyncio.Queue()

    async def receive():
        with contextlib.suppress(OSError):
            while data := await reader.read(1 << 20):
                in_flight.put_nowait((time.monotonic() + delay, data))
        in_flight.put_nowait((time.monotonic() + delay, b""))

    async def deliver():
        with contextlib.suppress(OSError), contextlib.closing(writer):
            while True:
                due, data = await in_flight.get()
                await asyncio.sleep(due - time.monotonic())
                if not data:
                    return
                writer.write(data)
                await writer.drain()

    await asyncio.gather(receive(), deliver())


async def serve(delay, port, target):
    async def connect(near_reader, near_writer):
        with contextlib.suppress(OSError), contextlib.closing(near_writer):
            # TCP's handshake takes a round trip.
            await asyncio.sleep(2 * delay)
            far_reader, far_writer = await asyncio.open_connection("127.0.0.1", target)
            await asyncio.gather(forward(near_reader, far_writer, delay), forward(far_reader, near_writer, delay))

    server = await asyncio.start_server(connect, "127.0.0.1", port)
    await server.serve_forever()


async def main(delay, *routes):
    await asyncio.gather(*(serve(float(delay), *route.split(":")) for route in routes))


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
