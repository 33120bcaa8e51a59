"""The CPU time of the Python client's reads, compared with py-consul.

Each case runs in a new process against one agent, and the best of three rounds counts.
The exit status is 1 if the client needs more CPU time than py-consul, or if a read
costs more than twice as much among 10,000 concurrent reads as among 1,000.
"""

import asyncio
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor

CASES = [
    ("async", 1, 1000),
    ("async", 1000, 1000),
    ("async", 10_000, 10_000),
    ("sync", 1, 300),
    ("sync", 8, 300),
]
"""The client's style, the concurrent reads, and the total reads."""
ROUNDS = 3


def create(library, style, address):
    if library == "pyconsul":
        from pyconsul_client import Client, SyncClient

        return (Client if style == "async" else SyncClient)(address, environ={})
    import consul.aio

    host, port = address.split(":")
    return (consul.aio if style == "async" else consul).Consul(
        host=host, port=int(port)
    )


async def measure(library, style, address, concurrent, total):
    """Return the microseconds of CPU time per read, in all threads."""
    client, costs = create(library, style, address), []
    for _ in range(ROUNDS):
        started = time.process_time()
        if style == "sync":
            with ThreadPoolExecutor(concurrent) as threads:
                results = list(threads.map(client.kv.get, ["k"] * total))
        elif concurrent == 1:
            results = [await client.kv.get("k") for _ in range(total)]
        else:
            results = await asyncio.gather(*(client.kv.get("k") for _ in range(total)))
        costs.append((time.process_time() - started) / total * 1e6)
        for result in results:
            assert (
                result.value.raw if library == "pyconsul" else result[1]["Value"]
            ) == b"1"
    if style == "async":
        await (client.aclose() if library == "pyconsul" else client.close())
    return min(costs)


def main():
    from pyconsul.testing import run_agent

    print("| Client | Concurrent reads | pyconsul | py-consul |\n|---|--:|--:|--:|")
    costs, is_slower = {}, False
    with run_agent() as agent:
        agent.request("PUT", "/v1/kv/k", 1)
        for style, concurrent, total in CASES:
            case = style, agent.address, str(concurrent), str(total)
            ours, theirs = (
                float(
                    subprocess.check_output(
                        [sys.executable, "-P", __file__, library, *case]
                    )
                )
                for library in ("pyconsul", "py-consul")
            )
            print(f"| {style} | {concurrent:,} | {ours:.0f} µs | {theirs:.0f} µs |")
            costs[concurrent] = ours
            is_slower |= ours > theirs
    return int(is_slower or costs[10_000] > 2 * costs[1000])


if __name__ == "__main__":
    if len(sys.argv) == 1:
        sys.exit(main())
    print(asyncio.run(measure(*sys.argv[1:4], *map(int, sys.argv[4:]))))
