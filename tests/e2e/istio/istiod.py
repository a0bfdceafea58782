"""Stands for istiod's certificate service. As there, keys of the authority are RSA, and the caller's token decides the name.

Usage: istiod.py ADDRESS PORT NAME...

As cert-manager's istio-csr does, it demands that name in the request. Tokens are not verified.
Writes root-cert.pem, and NAME.crt and NAME.key for each NAME, which is an account of `shop`,
or DOMAIN_ACCOUNT for another trust domain. Prints the NAMESPACE/ACCOUNT of each token.
"""

import base64
import json
import subprocess
import sys
import tempfile
from concurrent import futures

import grpc
from google.protobuf.wrappers_pb2 import StringValue

ADDRESS, PORT, *NAMES = sys.argv[1:]


def openssl(*args, data=None):
    return subprocess.run(["openssl", *args], input=data, capture_output=True, check=True, text=True).stdout


def sign(request, name):
    with tempfile.NamedTemporaryFile("w") as extensions:
        print(f"subjectAltName=critical,{name}\nextendedKeyUsage=serverAuth,clientAuth", file=extensions, flush=True)
        authority = ["-CA", "root-cert.pem", "-CAkey", "root.key", "-days", "1"]
        return openssl("x509", "-req", *authority, "-extfile", extensions.name, data=request)


def write(file, name):
    request = openssl("req", "-newkey", "rsa:2048", "-nodes", "-subj", "/", "-keyout", f"{file}.key")
    with open(f"{file}.crt", "w") as certificate:
        certificate.write(sign(request, name))


def create(request, context):
    token = dict(context.invocation_metadata())["authorization"].removeprefix("Bearer ")
    subject = json.loads(base64.urlsafe_b64decode(token.split(".")[1] + "=="))["sub"].split(":")[2:]
    print("/".join(subject), flush=True)
    # Both messages have text in field 1 only, and a repeated field is one message after the other.
    request = StringValue.FromString(request).value
    name = "URI:spiffe://cluster.local/ns/{}/sa/{}".format(subject[0], subject[-1])
    if len(subject) != 2 or name not in openssl("req", "-noout", "-text", data=request).split():
        context.abort(grpc.StatusCode.UNAUTHENTICATED, "request authenticate failure")
    leaf = sign(request, name)
    return b"".join(StringValue(value=pem).SerializeToString() for pem in [leaf, open("root-cert.pem").read()])


openssl("req", "-x509", "-newkey", "rsa:2048", "-nodes", "-subj", "/O=cluster.local", "-keyout", "root.key", "-out", "root-cert.pem")
write("istiod", f"IP:{ADDRESS}")
for file in NAMES:
    domain, _, account = file.rpartition("_")
    write(file, f"URI:spiffe://{domain or 'cluster.local'}/ns/shop/sa/{account}")
methods = {"CreateCertificate": grpc.unary_unary_rpc_method_handler(create)}
service = grpc.method_handlers_generic_handler("istio.v1.auth.IstioCertificateService", methods)
server = grpc.server(futures.ThreadPoolExecutor(1), [service])
server.add_secure_port(f"{ADDRESS}:{PORT}", grpc.ssl_server_credentials([[open(f"istiod.{end}", "rb").read() for end in ["key", "crt"]]]))
server.start()
print("serving", flush=True)
server.wait_for_termination()
