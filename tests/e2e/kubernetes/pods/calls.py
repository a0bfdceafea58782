"""calls.py URL RATE SECONDS: calls so often a second on average, for so long and until its input ends, and prints as JSON which pods answered how often, and what failed.

Most calls are GETs. Some are POSTs, some gRPC streams on one channel to the next port, and a few are uploads of 20 MB.
It prints an empty line when it begins. While it runs, there is a file /tmp/answered-by-POD for each pod that has answered.
"""

import http.client
import json
import random
import select
import sys
import threading
import time
from pathlib import Path
from urllib.parse import urlparse

import grpc

URL, RATE, SECONDS = urlparse(sys.argv[1]), float(sys.argv[2]), float(sys.argv[3])
pods, failed, lock, began = {}, [], threading.Lock(), time.time()


def request(length):
    connection = http.client.HTTPConnection(URL.hostname, URL.port, timeout=60)
    connection.request("POST" if length else "GET", "/", b"x" * length or None)
    response = connection.getresponse()
    answer = response.read().decode()
    connection.close()
    if response.status != 200:
        raise OSError(f"{response.status} {answer}")
    return answer


def stream(count):
    def messages():
        for _ in range(count):
            yield b"x" * 50
            time.sleep(0.1)

    answers = list(channel.stream_stream("/pods.Pod/Name")(messages(), timeout=60))
    if len(answers) != count:
        raise OSError(f"{len(answers)} answers")
    return answers[0].decode()


def call(number):
    kind, size = (request, 20_000_000) if number % 100 == 49 else KINDS[number % len(KINDS)]
    at, failure = time.time() - began, None
    try:
        answer = kind(size)
    except (OSError, http.client.HTTPException, grpc.RpcError) as error:
        failure = repr(error)
    with lock:
        if failure:
            failed.append(f"after {at:.1f} s, {kind.__name__}({size}): {failure}")
        else:
            pods[answer.strip()] = pods.get(answer.strip(), 0) + 1
            Path(f"/tmp/answered-by-{answer.strip()}").touch()


KINDS = [(request, 0)] * 3 + [(request, 1_000)] + [(request, 0)] * 3 + [(request, 1_000), (request, 0), (stream, 5)]
channel = grpc.insecure_channel(f"{URL.hostname}:{URL.port + 1}")
threads, due = [], began
print(flush=True)
while due - began < SECONDS or not select.select([sys.stdin], [], [], 0)[0]:
    time.sleep(max(0, due - time.time()))
    due += random.expovariate(RATE)
    threads.append(threading.Thread(target=call, args=[len(threads)]))
    threads[-1].start()
for thread in threads:
    thread.join()
for name in pods:
    Path(f"/tmp/answered-by-{name}").unlink(missing_ok=True)
print(json.dumps({"pods": pods, "failed": failed}))
