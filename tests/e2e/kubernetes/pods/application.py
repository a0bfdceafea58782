"""Answers with the name of its pod, after so many seconds: to requests, and to each message of a gRPC stream. It is ready unless /tmp/unready exists.

On SIGTERM it finishes open requests, or does nothing if /tmp/stubborn exists.
"""

import os
import select
import signal
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import grpc

DELAY = float(sys.argv[1])
NAME = f"{os.uname().nodename}\n".encode()


class Service(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def log_message(self, *_):
        pass

    def answer(self, status):
        self.send_response(status)
        self.send_header("Content-Length", str(len(NAME)))
        self.end_headers()
        self.wfile.write(NAME)

    def do_GET(self):
        if self.path == "/ready":
            return self.answer(500 if os.path.exists("/tmp/unready") else 200)
        time.sleep(DELAY)
        self.answer(200)

    def do_POST(self):
        left = int(self.headers["Content-Length"])
        while left:
            left -= len(self.rfile.read(min(left, 1 << 16)))
        self.answer(200)


class Server(ThreadingHTTPServer):
    request_queue_size = 256
    daemon_threads = False

    def server_close(self):
        """Takes the connections in the backlog first: closing would reset them, and no proxy may repeat their POSTs."""
        while select.select([self], [], [], 0)[0]:
            self.handle_request()
        super().server_close()


def stop(*_):
    if not os.path.exists("/tmp/stubborn"):
        threading.Thread(target=server.shutdown).start()


def name_each(messages, _):
    stream_began.set()
    return (NAME for _ in messages)


def stop_streams():
    """Waits for a pause in new streams first: gRPC cancels one that arrives while it stops, also without a proxy."""
    while stream_began.wait(2):
        stream_began.clear()
    streams.stop(grace=10).wait()


stream_began = threading.Event()
streams = grpc.server(ThreadPoolExecutor(64))
answer = grpc.stream_stream_rpc_method_handler(name_each)
streams.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("pods.Pod", {"Name": answer})])
streams.add_insecure_port("0.0.0.0:9090")
streams.start()
server = Server(("", 8080), Service)
signal.signal(signal.SIGTERM, stop)
server.serve_forever(poll_interval=0.05)
stopping = threading.Thread(target=stop_streams)
stopping.start()
server.server_close()
stopping.join()
