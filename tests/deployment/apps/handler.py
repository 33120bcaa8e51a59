"""The handler of all watches. Its argument names the kind of data."""

import json
import sys
import time
from base64 import b64decode

from journal import record

items = json.load(sys.stdin) or []
match sys.argv[1]:
    case "keys":
        record(
            "keys", {item["Key"]: b64decode(item["Value"]).decode() for item in items}
        )
    case "instances":
        record("instances", sorted(item["Service"]["ID"] for item in items))
    case "events":
        for item in items:
            payload = b64decode(item["Payload"]).decode()
            if payload.startswith("slow"):
                record("handling", payload)
                time.sleep(3)
            record("event", payload)
