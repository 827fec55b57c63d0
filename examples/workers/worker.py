"""Process the jobs of a queue, one at a time. Usage: python3 worker.py TOPIC GROUP"""

import http.client
import json
import os
import sys
import time
import traceback
import urllib.error
import urllib.request
import uuid

nodes = os.environ.get("AYDER_URL", "http://127.0.0.1:1109").split(",")
headers = {"Authorization": "Bearer " + os.environ.get("AYDER_TOKEN", "dev")}
topic, group = sys.argv[1:]
name = uuid.uuid4().hex


def handle(job: dict) -> None:
    """Replace this with your own work. An exception fails the job."""
    if not job["value"]:
        raise ValueError("the job is empty")
    print(job["value"], flush=True)


def post(action: str, body: dict) -> dict | None:
    """Try the nodes in turn until one answers. Return None if this worker no longer holds the jobs."""
    while True:
        request = urllib.request.Request(f"{nodes[0]}/broker/queue/{topic}/{group}/{action}", json.dumps(body).encode(), headers)
        try:
            with urllib.request.urlopen(request, timeout=10) as response:
                return json.load(response)
        except urllib.error.HTTPError as error:
            if error.code == 409:
                return None
            if 400 <= error.code < 500 and error.code not in (408, 429):
                sys.exit(error.read().decode())
            print(nodes[0], error, file=sys.stderr)
        except (OSError, http.client.HTTPException) as error:
            print(nodes[0], error, file=sys.stderr)
        nodes.append(nodes.pop(0))
        time.sleep(0.5)


def report(outcome: str, jobs: list[dict]) -> bool:
    return post(outcome, {"receipts": [job["receipt"] for job in jobs]}) is not None


def run(job: dict) -> bool:
    """Return whether the job is now acknowledged."""
    try:
        handle(job)
    except Exception:
        traceback.print_exc()
        report("nack", [job])
        return False
    return report("ack", [job])


while True:
    jobs = post(f"receive?worker={name}", {})["messages"]
    if not jobs:
        time.sleep(0.5)
    while jobs:
        if not run(jobs.pop(0)):
            break
    if jobs:  # they must not overtake the job that failed
        report("release", jobs)
