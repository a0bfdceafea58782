"""Runs `kubectl get pods` and `isthmus status` with the same kubeconfigs and environments, and compares them.

Usage: laptop.py ISTHMUS CONTEXT TOKEN, where TOKEN is a JWT of an administrator of that cluster.
"""

import base64
import contextlib
import json
import os
import select
import socket
import socketserver
import ssl
import subprocess
import sys
import tempfile
import threading
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from urllib.parse import parse_qs, urlsplit

ISTHMUS, CONTEXT, TOKEN = sys.argv[1:]
REAL = json.loads(
    subprocess.check_output(["kubectl", "--context", CONTEXT, "config", "view", "--minify", "--flatten", "-o", "json"])
)
CLUSTER, USER = REAL["clusters"][0]["cluster"], REAL["users"][0]["user"]
API = urlsplit(CLUSTER["server"])
# Only the proxy resolves this name.
HIDDEN = {"server": f"https://api.invalid:{API.port}", "tls-server-name": API.hostname}
EXPIRED = "e30." + base64.urlsafe_b64encode(b'{"exp":1}').decode() + ".e30"


class Forwarder(socketserver.BaseRequestHandler):
    """Passes a connection to the API server."""

    def handle(self):
        with socket.create_connection((API.hostname, API.port)) as server, contextlib.suppress(OSError):
            other = {self.request: server, server: self.request}
            while True:
                for source in select.select(list(other), [], [])[0]:
                    if not (data := source.recv(65536)):
                        return
                    other[source].sendall(data)


class Proxy(Forwarder):
    """Speaks CONNECT and SOCKS5, and notes its clients' credentials."""

    def handle(self):
        read, send = self.request.makefile("rb").read, self.request.sendall
        credentials, head = b"", read(1)
        if head == b"\5":
            has_password = 2 in read(read(1)[0])
            send(b"\5\2" if has_password else b"\5\0")
            if has_password:
                credentials = read(read(2)[1]) + b":" + read(read(1)[0])
                send(b"\1\0")
            read({1: 6, 4: 18}.get(read(4)[3]) or read(1)[0] + 2)
            send(b"\5\0\0\1" + bytes(6))
        else:
            while not head.endswith(b"\r\n\r\n") and (byte := read(1)):
                head += byte
            credentials = base64.b64decode(head.partition(b"Basic ")[2].partition(b"\r")[0])
            send(b"HTTP/1.1 200 OK\r\n\r\n")
        self.server.seen.append(f"proxy {credentials.decode()}".strip())
        super().handle()


class Provider(BaseHTTPRequestHandler):
    """An OIDC provider that rotates refresh tokens, and wants the client's secret in the body."""

    def answer(self, status, body):
        self.send_response(status)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", len(json.dumps(body)))
        self.end_headers()
        self.wfile.write(json.dumps(body).encode())

    def do_GET(self):
        self.answer(200, {"token_endpoint": f"https://{self.headers['Host']}/token"})

    def do_POST(self):
        form = parse_qs(self.rfile.read(int(self.headers["Content-Length"])).decode())
        if (form["refresh_token"], form.get("client_secret")) != (["first"], ["s&t"]) or self.server.seen:
            return self.answer(400, {"error": "invalid_grant"})
        self.server.seen.append("refresh")
        self.answer(200, {"access_token": "a", "id_token": TOKEN, "refresh_token": "its-successor"})

    def log_message(self, *_):
        pass


def serve(handler, seen, tls=None):
    server = socketserver.ThreadingTCPServer(("127.0.0.1", 0), handler)
    server.daemon_threads, server.seen = True, seen
    if tls:
        server.socket = tls.wrap_socket(server.socket, server_side=True)
    threading.Thread(target=server.serve_forever, args=(60,), daemon=True).start()
    return f"127.0.0.1:{server.server_address[1]}"


def plugin(status, first=""):
    version = "client.authentication.k8s.io/v1beta1"
    printed = json.dumps({"apiVersion": version, "kind": "ExecCredential", "status": status})
    script = f'echo login >>"$HOME/logins"; {first}\nprintf %s "$PRINTED"'
    variables = [{"name": "PRINTED", "value": printed}]
    return {"exec": {"apiVersion": version, "command": "sh", "args": ["-c", script], "env": variables}}


def oidc(refresh_token):
    config = {"idp-issuer-url": "https://$PROVIDER", "idp-certificate-authority": "$CA", "client-id": "kubectl"}
    config |= {"client-secret": "s&t", "id-token": EXPIRED, "refresh-token": refresh_token}
    return {"auth-provider": {"name": "oidc", "config": config}}


def decoded(field):
    return base64.b64decode(USER[field]).decode()


PROXIED = {"HTTPS_PROXY": "http://$PROXY"}
CERTIFICATE = {"clientCertificateData": decoded("client-certificate-data"), "clientKeyData": decoded("client-key-data")}
# The expected result, the environment, further fields of the cluster, and the user.
CASES = [
    # It takes longer than any deadline of the command.
    ("works, login", {}, {}, plugin({"token": TOKEN, "expirationTimestamp": "2200-01-01T00:00:00Z"}, "sleep 21")),
    ("works, login", {}, {}, plugin(CERTIFICATE)),
    ("works, proxy, login", PROXIED, HIDDEN, plugin({"token": TOKEN})),
    ("works", {}, {}, USER | plugin({}, "exit 1")),
    ("works", {}, {}, {"token": TOKEN, "client-certificate": "../../v1.crt", "client-key": "../../tls.key"}),
    ("works", {"HTTPS_PROXY": "no URL", "NO_PROXY": "*"}, {"tls-server-name": "", "proxy-url": ""}, USER),
    ("works, refresh, saved", {}, {}, oidc("first")),
    ("fails", {}, {}, oidc("revoked")),
    ("works", {}, {}, {"tokenFile": "../token", "token": "stale"}),
    ("fails", {}, {}, {"token": "wrong"}),
    ("works", {"KUBECONFIG": "$DIRECTORY/lost::$DIRECTORY/unset:$DIRECTORY/.kube/config"}, {}, USER),
    ("fails", {"KUBECONFIG": "$DIRECTORY/token:$DIRECTORY/.kube/config"}, {}, USER),
    ("works, proxy", {"HTTPS_PROXY": "", "https_proxy": "$PROXY", "no_proxy": "a b,,"}, {}, USER),
    ("works, proxy me:p@ss", {"HTTPS_PROXY": "http://me:p%40ss@$PROXY/"}, {}, USER),
    ("works, proxy me:p@ss", {"HTTPS_PROXY": "socks5://me:p%40ss@$PROXY"}, HIDDEN, USER),
    ("works, proxy", {"NO_PROXY": "*"}, {"proxy-url": "socks5://$PROXY"}, USER),
    ("works, proxy", {"HTTPS_PROXY": "http://127.0.0.1:1"}, {"proxy-url": "http://$PROXY"}, USER),
    ("works, proxy", PROXIED | {"NO_PROXY": f"{API.hostname}:1"}, {}, USER),
    ("works", PROXIED | {"NO_PROXY": "*"}, {}, USER),
    ("works", PROXIED | {"no_proxy": f"localhost, {API.netloc},"}, {}, USER),
    ("works", PROXIED, HIDDEN | {"server": "https://$LOOPBACK"}, USER),
    ("works", {"HTTP_PROXY": "http://$PROXY", "ALL_PROXY": "socks5://$PROXY"}, {}, USER),
    ("fails", {"HTTPS_PROXY": "http://127.0.0.1:1"}, {}, USER),
]


def attempt(command, case, root, tls):
    """Returns the difference from the expected result, if there is one."""
    expected, variables, cluster, user = case
    home, seen = Path(tempfile.mkdtemp(dir=root)), []
    config = REAL | {
        "clusters": [REAL["clusters"][0] | {"cluster": CLUSTER | cluster}],
        "users": [REAL["users"][0] | {"user": user}],
    }
    text = json.dumps([config, variables]).replace("$DIRECTORY", str(home)).replace("$CA", f"{root}/ca.crt")
    text = text.replace("$PROXY", serve(Proxy, seen)).replace("$LOOPBACK", serve(Forwarder, seen))
    text = text.replace("$PROVIDER", serve(Provider, seen, tls))
    config, variables = json.loads(text)
    (home / ".kube").mkdir()
    files = {".kube/config": json.dumps(config), "token": f"{TOKEN}\n", "unset": 'current-context: ""', "logins": ""}
    for name, content in files.items():
        (home / name).write_text(content)
    environment = {"PATH": os.environ["PATH"], "HOME": str(home)} | variables
    ran = subprocess.run(command, env=environment, stdin=subprocess.DEVNULL, capture_output=True, text=True)
    # kubectl sometimes logs in twice.
    logins = (home / "logins").read_text().split()[: 1 if command[0] == "kubectl" else None]
    saved = ["saved"] * ("its-successor" in (home / ".kube/config").read_text())
    found = ", ".join(["fails" if ran.returncode else "works", *set(seen), *logins, *saved])
    return found != expected and f"{command[0]} in case {CASES.index(case)}: {found}, not {expected}\n{ran.stderr}"


def provider_tls(root):
    request = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"
    script = f"""{request} -subj /CN=ca -keyout ca.key -out ca.crt
        {request} -subj /CN=provider -keyout tls.key -out tls.crt -CA ca.crt -CAkey ca.key \
            -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:FALSE
        openssl req -new -subj /CN=me -key tls.key | openssl x509 -req -key tls.key -out v1.crt"""
    subprocess.run(["sh", "-ec", script], cwd=root, check=True, capture_output=True)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(f"{root}/tls.crt", f"{root}/tls.key")
    return tls


# Two workers wait for the slow login, while the third tries the other cases.
with tempfile.TemporaryDirectory() as directory, ThreadPoolExecutor(3) as pool:
    provider, commands = provider_tls(directory), [["kubectl", "get", "pods"], [ISTHMUS, "status"]]
    attempts = [pool.submit(attempt, command, case, directory, provider) for case in CASES for command in commands]
    sys.exit("\n".join(filter(None, (one.result() for one in attempts))) or None)
