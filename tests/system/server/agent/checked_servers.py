"""Healthy servers with unusual habits. Prints one port for plain HTTP and one for each certificate.

Like a shell script around netcat, the last port responds without waiting for the request.
Every error of a connection goes to standard error.
"""

import socketserver
import ssl
import sys
import threading
import time

OK = b"HTTP/1.1 200 OK\r\n"


class Paths(socketserver.BaseRequestHandler):
    def handle(self):
        request = self.request.recv(4096)
        method, path = request.split()[:2]
        assert method == b"GET" or b"Content-Length: 0" in request
        if path == b"/endless":
            self.request.sendall(OK + b"\r\n")
            self.request.recv(1)
        elif path == b"/sloppy":
            self.request.sendall(OK + b"A : 1\r\nB: 2\r\n 3\r\n" * 100 + b"\r\n")
        else:
            self.request.sendall(OK + b"Content-Length: 200000\r\n\r\n")
            for _ in range(4):
                time.sleep(0.05)
                self.request.sendall(bytes(50_000))
            sys.stderr.write("sent the whole body\n")


class Eager(socketserver.BaseRequestHandler):
    def handle(self):
        self.request.sendall(OK + b"Content-Length: 0\r\n\r\n")
        self.request.recv(4096)


def serve(handler, certificate=None):
    server = socketserver.ThreadingTCPServer(("127.0.0.1", 0), handler)
    server.daemon_threads = True
    if certificate:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(certificate, "key")
        server.socket = context.wrap_socket(server.socket, server_side=True)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    print(server.server_address[1], flush=True)


for file in [None, *sys.argv[1:]]:
    serve(Paths, file)
serve(Eager)
sys.stdin.read()
