"""application.py CLUSTER SECONDS: starts for so many seconds, and then answers each request with CLUSTER.

It prints a line for each request.
"""

import signal
import sys
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

CLUSTER = sys.argv[1].encode()


class Service(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def do_GET(self) -> None:
        if self.path != "/ready":
            print(self.command, flush=True)
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.send_response_only(200)
        self.send_header("Content-Length", str(len(CLUSTER)))
        self.end_headers()
        self.wfile.write(CLUSTER)

    do_POST = do_GET


signal.signal(signal.SIGTERM, lambda *_: sys.exit())
time.sleep(float(sys.argv[2]))
ThreadingHTTPServer(("", 8080), Service).serve_forever()
