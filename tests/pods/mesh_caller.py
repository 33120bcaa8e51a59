"""Runs in a pod: calls each URL twice a second for an hour, and prints the results."""

import json
import sys
import threading
import time
import urllib.request


def call(url):
    began, error = time.time(), ""
    try:
        with urllib.request.urlopen(url, timeout=10) as response:
            response.read()
    except Exception as problem:
        error = repr(problem)
    sys.stdout.write(json.dumps([url, began, error]) + "\n")
    sys.stdout.flush()


for _ in range(7200):
    for url in sys.argv[1:]:
        threading.Thread(target=call, args=(url,)).start()
    time.sleep(0.5)
