"""The server that test_deploys.py deploys: web_server.py HOST PORT LOG

It has no graceful shutdown: SIGTERM ends it in the middle of its requests. It logs the time and
path of each request on arrival, and responds with the request's body. Below /slow it takes half a
second, so that requests are always in flight. Below /drop it disconnects instead of responding.
"""

import sys
import time
from http.server import BaseHTTPRequestHandler
from socketserver import ThreadingTCPServer


class Server(ThreadingTCPServer):
    allow_reuse_address = True
    request_queue_size = 1024

    def handle_error(self, *request):
        # HAProxy ends each of its health checks with a reset.
        if not isinstance(sys.exc_info()[1], ConnectionError):
            super().handle_error(*request)


class Handler(BaseHTTPRequestHandler):
    # Lets the proxies reuse connections, which has its own rules for retries.
    protocol_version = "HTTP/1.1"

    def respond(self):
        self.server.log.write(f"{time.monotonic()} {self.path}\n".encode())
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        if self.path.startswith("/drop"):
            self.close_connection = True
            return

        if self.path.startswith("/slow"):
            time.sleep(0.5)
        # Use a single write, because a proxy cannot retry after it has forwarded part of a
        # response.
        self.wfile.write(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%s" % (len(body), body))

    do_GET = do_POST = do_PATCH = do_PUT = do_DELETE = respond


if __name__ == "__main__":
    host, port, log = sys.argv[1:]
    server = Server((host, int(port)), Handler)
    server.log = open(log, "ab", buffering=0)
    server.serve_forever()
