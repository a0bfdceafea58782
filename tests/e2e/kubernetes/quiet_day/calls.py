"""calls.py HOST=CLUSTER...: calls each host over a kept connection, without retries, until its input ends.

It prints an empty line once each host answers from its cluster. At the end it prints, as JSON, the number of calls and
those that failed or were answered elsewhere.
"""

import itertools
import json
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPConnection, HTTPException

PAUSE_SECONDS = 0.2
TIMEOUT_SECONDS = 60
USERS = 20
# Enough new connections in a row to have passed both gateways.
CONFIRMATIONS = 20

ended = threading.Event()
violations: list[str] = []


def call(connection: HTTPConnection, number: int) -> str:
    """Returns the cluster that answers, or the error. The library reconnects only after an announced close."""
    body = b"a write" if number % 2 else None
    try:
        connection.request("POST" if body else "GET", "/", body, {"x-user": str(number % USERS)})
        response = connection.getresponse()
        answer = response.read().decode()
    except (OSError, HTTPException) as error:
        connection.close()
        return repr(error)
    return answer if response.status == 200 else f"{response.status} {answer}"


def wait_for(host: str, cluster: str) -> None:
    while any(call(HTTPConnection(host, timeout=TIMEOUT_SECONDS), 0) != cluster for _ in range(CONFIRMATIONS)):
        time.sleep(PAUSE_SECONDS)


def keep_calling(host: str, cluster: str) -> int:
    connection = HTTPConnection(host, timeout=TIMEOUT_SECONDS)
    numbers = itertools.count()
    while not ended.wait(PAUSE_SECONDS):
        answer = call(connection, next(numbers))
        if answer != cluster:
            violations.append(f"{time.strftime('%T')} {host}: {answer}")
    return next(numbers)


targets = [argument.split("=") for argument in sys.argv[1:]]
for target in targets:
    wait_for(*target)
with ThreadPoolExecutor(len(targets)) as pool:
    callers = [pool.submit(keep_calling, *target) for target in targets]
    print(flush=True)
    sys.stdin.read()
    ended.set()
print(json.dumps({"calls": sum(caller.result() for caller in callers), "violations": violations}))
