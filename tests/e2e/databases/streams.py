"""Long streams that lose no byte: TCP, a WebSocket, gRPC and a download.

`serve ADDRESS` runs the servers. `call HOST PROXY` uses each until SIGTERM, and prints its longest pause.
"""

import itertools
import signal
import socket
import socketserver
import sys
import threading
import time
from concurrent.futures import FIRST_EXCEPTION, ThreadPoolExecutor, wait

import grpc
from websockets.sync.client import connect
from websockets.sync.server import serve

TCP, WEBSOCKET, GRPC, DOWNLOAD = range(7000, 7004)
SIZE = 16 * 1024
PAUSE = 0.01


def messages():
    for number in itertools.count():
        yield number.to_bytes(8, "big") * (SIZE // 8)


def paced():
    for message in messages():
        time.sleep(PAUSE)
        yield message


class Echo(socketserver.BaseRequestHandler):
    def handle(self):
        while data := self.request.recv(SIZE):
            self.request.sendall(data)


class Download(socketserver.StreamRequestHandler):
    def handle(self):
        if self.rfile.readline():
            while self.rfile.readline().strip():
                pass
            self.wfile.write(b"HTTP/1.1 200 OK\r\nContent-Length: 1000000000000\r\n\r\n")
            for message in paced():
                self.wfile.write(message)


def echo_messages(connection):
    for message in connection:
        connection.send(message)


def run_servers(address):
    echo = grpc.stream_stream_rpc_method_handler(lambda requests, _: (request for request in requests))
    server = grpc.server(ThreadPoolExecutor(), [grpc.method_handlers_generic_handler("test.Echo", {"Echo": echo})])
    server.add_insecure_port(f"{address}:{GRPC}")
    server.start()
    socketserver.ThreadingTCPServer.allow_reuse_address = True
    for port, handler in [(TCP, Echo), (DOWNLOAD, Download)]:
        threading.Thread(target=socketserver.ThreadingTCPServer((address, port), handler).serve_forever).start()
    serve(echo_messages, address, WEBSOCKET).serve_forever()


def ask(proxy, request):
    """Sends a request to the proxy, and returns the connection after the head of the response."""
    stream = socket.create_connection(proxy.split(":"), 20).makefile("rwb")
    stream.write(f"{request}\r\n\r\n".encode())
    stream.flush()
    status = stream.readline()
    assert b" 200 " in status, status
    while stream.readline().strip():
        pass
    return stream


def over_tcp(host, proxy):
    stream = ask(proxy, f"CONNECT {host}:{TCP} HTTP/1.1\r\nHost: {host}:{TCP}")
    for message in paced():
        stream.write(message)
        stream.flush()
        yield stream.read(SIZE)


def over_websocket(host, proxy):
    with connect(f"ws://{host}:{WEBSOCKET}/", proxy=f"http://{proxy}", compression=None) as connection:
        for message in paced():
            connection.send(message)
            yield connection.recv(20)


def over_grpc(host, proxy):
    with grpc.insecure_channel(f"{host}:{GRPC}", [("grpc.http_proxy", f"http://{proxy}")]) as channel:
        yield from channel.stream_stream("/test.Echo/Echo")(paced())


def download(host, proxy):
    stream = ask(proxy, f"GET http://{host}:{DOWNLOAD}/ HTTP/1.1\r\nHost: {host}:{DOWNLOAD}")
    while True:
        yield stream.read(SIZE)


def call(host, proxy):
    ways = [over_tcp, over_websocket, over_grpc, download]
    stop = threading.Event()
    opened = threading.Barrier(len(ways), lambda: print("all are open", flush=True), 25)
    signal.signal(signal.SIGTERM, lambda *_: stop.set())

    def check(way):
        expected, received = messages(), way(host, proxy)
        assert next(received) == next(expected)
        opened.wait()
        last, longest, after_stop = time.monotonic(), 0, 0
        # Further messages show that the stream is still open, and not only its buffers are full.
        while after_stop < 50:
            assert next(received) == next(expected), way.__name__
            last, longest = time.monotonic(), max(longest, time.monotonic() - last)
            after_stop += stop.is_set()
        print(f"{way.__name__}: longest pause {1000 * longest:.0f} ms", flush=True)

    with ThreadPoolExecutor(len(ways)) as pool:
        checks = [pool.submit(check, way) for way in ways]
        wait(checks, return_when=FIRST_EXCEPTION)
        stop.set()
        for one in checks:
            one.result()


if sys.argv[1] == "serve":
    run_servers(sys.argv[2])
else:
    call(*sys.argv[2:])
