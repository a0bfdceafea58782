"""An application that answers with its name and the request's head. Some paths make it an issuer of tokens or a registry.

Arguments: name, address, port, and `tls` for TLS with app.crt and app.key.
"""

import base64, hashlib, http.server, json, ssl, subprocess, sys, time

NAME, ADDRESS, PORT = sys.argv[1:4]
failures = 0


def encoded(data):
    return base64.urlsafe_b64encode(data).rstrip(b"=").decode()


def openssl(*args, data=None):
    return subprocess.run(["openssl", *args], input=data, capture_output=True, check=True).stdout


def keys():
    modulus = openssl("rsa", "-in", "issuer.key", "-noout", "-modulus").decode().strip().split("=")[1]
    return json.dumps({"keys": [{"kty": "RSA", "e": "AQAB", "n": encoded(bytes.fromhex(modulus))}]})


def token():
    claims = {"iss": "idp", "sub": "ann", "group": "ops", "exp": int(time.time()) + 600}
    signed = ".".join(encoded(json.dumps(part).encode()) for part in [{"alg": "RS256"}, claims])
    return signed + "." + encoded(openssl("dgst", "-sha256", "-sign", "issuer.key", data=signed.encode()))


class App(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def answer(self, status, body, *fields):
        body = body.encode() if isinstance(body, str) else body
        self.send_response(status)
        for field in [("Content-Length", len(body)), ("SOAPFault-Code", "none"), *fields]:
            self.send_header(*field)
        self.end_headers()
        for piece in [body[:1], body[1:]]:
            self.wfile.write(piece)
            time.sleep(3 if self.path == "/slow" else 0)

    def registry(self):
        if self.headers["Authorization"] != "Basic " + base64.b64encode(b"ann:secret").decode():
            return self.answer(401, "", ("WWW-Authenticate", 'Basic realm="images"'))
        program = open("program.wasm", "rb").read()
        layer = {"mediaType": "application/wasm", "digest": "sha256:" + hashlib.sha256(program).hexdigest()}
        self.answer(200, program if "/blobs/" in self.path else json.dumps({"layers": [layer]}))

    def do_GET(self):
        global failures
        self.rfile.read(int(self.headers["Content-Length"] or 0))
        if self.path.startswith("/v2/"):
            return self.registry()
        if self.path in ["/keys", "/token"]:
            return self.answer(200, keys() if self.path == "/keys" else token())
        if self.path == "/flaky":
            failures = (failures + 1) % 3
            return self.answer(200, "failed" if failures else NAME, ("grpc-status", 14 if failures else 0))
        tls = " over TLS" if isinstance(self.connection, ssl.SSLSocket) else ""
        self.answer(500 if self.path == "/500" else 200, f"{NAME}{tls}\n{self.requestline}\n{self.headers}")

    do_POST = do_GET

    def do_CONNECT(self):
        # As Netty with a handler for all requests: the answer looks like a proxy's, and further requests are read.
        self.wfile.write(b"HTTP/1.1 200 OK\r\n\r\n")


server = http.server.ThreadingHTTPServer((ADDRESS, int(PORT)), App)
if sys.argv[4:] == ["tls"]:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain("app.crt", "app.key")
    server.socket = context.wrap_socket(server.socket, server_side=True, do_handshake_on_connect=False)
server.serve_forever()
