"""Compares the processor time of a shared pattern reader with that of a single one, summed over the system and all readers.

python tests/support/sharing_costs.py [--events N] [--partitions N] [--shares N ...] [--work none|json|sql] [--live RATE]

`sql` keeps the read model of examples/read_model.py in SQLite. With `--live`, the readers follow new events, and the time
includes the writing of those. `--calls` times `lag_s`, `since` and `reshare` instead.
"""

import argparse
import asyncio
import json
import multiprocessing
import os
import statistics
import tempfile
import time
from datetime import UTC, datetime

from example_programs import imported
from trilogue import Client, SyncClient, launch, reshare
from trilogue.actors.protocol.ids import partition_of

POSTED_AT_ONCE = 1000


def post(client, events, sessions, rate=0):
    began_s, step = time.monotonic(), max(1, rate // 200) if rate else POSTED_AT_ONCE
    for first in range(0, events, step):
        bodies = {k: b'{"type": "paid", "customer": "%d", "cents": 1}' % (k % sessions) for k in range(first, first + step)}
        client.post_many([(f"order-{k % sessions}", body) for k, body in bodies.items()]).result()
        time.sleep(max(0, began_s + first / rate - time.monotonic()) if rate else 0)


def read(pipe, where, work):
    """For each order, read a share, and report the processor time and the number of events."""
    example = imported("read_model")
    with SyncClient(**where) as client:
        while order := pipe.recv():
            cursor, share, model, events = order
            db, count, began_s = example.open_database(), 0, time.process_time()
            db.run("PRAGMA synchronous = OFF")  # Waiting for the disk takes no processor time.
            with client.follow("order-*", cursor, share=share) as messages:
                while count < events:
                    count += len(batch := messages.batch())
                    if work == "sql":
                        with db.transaction():
                            db.run(
                                "UPDATE cursors SET cursor = ? WHERE model = ? AND share = ?", messages.cursor, model, share[0]
                            )
                            example.apply(db, model, batch)
                    elif work == "json":
                        assert sum(json.loads(one.body)["cents"] for one in batch) == len(batch)
            pipe.send((time.process_time() - began_s, count))


def compare(client, where, work, options):
    pipes, example, times = [], imported("read_model"), {shares: [] for shares in (1, *options.shares)}
    for _ in range(max(options.shares)):
        pipe, theirs = multiprocessing.Pipe()
        multiprocessing.Process(target=read, args=(theirs, where, work), daemon=True).start()
        pipes.append(pipe)
    for turn in range(options.rounds + 1):  # The first round only warms up.
        for shares, found in times.items():
            with client.follow("order-*", "now" if options.live else None, live=False) as start:
                cursors = reshare([start.cursor], shares)
            example.set_shares(example.open_database(), model := f"model_{turn}_{shares}", shares)
            owners = [partition_of(f"order-{k % options.sessions}", shares) for k in range(options.events)]
            orders = [(cursor, (k, shares), model, owners.count(k)) for k, cursor in enumerate(cursors)]
            began_s = time.process_time()
            for pipe, order in zip(pipes, orders, strict=False):
                pipe.send(order)
            if options.live:
                post(client, options.events, options.sessions, options.live)
            seconds, counts = zip(*(pipe.recv() for pipe in pipes[:shares]), strict=True)
            assert sum(counts) == options.events
            found.append((time.process_time() - began_s, sum(seconds)))
    for shares, found in times.items():
        ratios = [sum(one) / sum(single) for one, single in zip(found[1:], times[1][1:], strict=True)]
        system_us, readers_us = (statistics.median(part) / options.events * 1e6 for part in zip(*found[1:], strict=True))
        ratio = f"{statistics.median(ratios):.2f} times ({min(ratios):.2f} to {max(ratios):.2f})"
        print(f"{shares} shares: system {system_us:.2f} µs + readers {readers_us:.2f} µs for each event, {ratio}", flush=True)
    for pipe in pipes:
        pipe.send(None)


async def time_calls(blocking, where, middle):
    async def timed(name, call):
        times = []
        for _ in range(5):
            began_s = time.process_time()
            await call()
            times.append(time.process_time() - began_s)
        print(f"{name}: {statistics.median(times) * 1000:.2f} ms", flush=True)

    def in_thread(call, *arguments):
        return lambda: asyncio.to_thread(call, *arguments)

    async def begin():
        async with client.follow("order-*", since=middle, share=(0, 4), live=False) as messages:
            return messages.cursor

    async with Client(**where) as client:
        with blocking.follow("order-*", "now", share=(0, 4)) as caught_up:
            await timed("SyncPatternSubscription.lag_s, caught up", in_thread(caught_up.lag_s))
        async with client.follow("order-*", "now", share=(0, 4)) as caught_up:
            await timed("PatternSubscription.lag_s, caught up", caught_up.lag_s)
        behind = await begin()
        await timed("Client.lag_s, behind", lambda: client.lag_s("order-*", behind))
        await timed("SyncClient.lag_s, behind", in_thread(blocking.lag_s, "order-*", behind))
        await timed("Client.follow(since=)", begin)
        await timed(
            "SyncClient.follow(since=)", in_thread(lambda: blocking.follow("order-*", since=middle, share=(0, 4)).close())
        )
        async with client.follow("order-*", "now") as whole:
            for old, new in (4, 6), (40, 60):
                await timed(f"reshare from {old} to {new}", in_thread(reshare, reshare([whole.cursor], old), new))


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    for name, default in {"events": 200_000, "sessions": 10_000, "partitions": 2, "rounds": 5, "live": 0}.items():
        parser.add_argument(f"--{name}", type=int, default=default)
    parser.add_argument("--shares", type=int, nargs="+", default=[4])
    parser.add_argument("--work", choices=["none", "json", "sql"], nargs="+", default=["json"])
    parser.add_argument("--calls", action="store_true")
    options = parser.parse_args()
    os.environ.pop("DATABASE_URL", None)
    with tempfile.TemporaryDirectory(dir=".") as folder:
        os.chdir(folder := os.path.abspath(folder))
        with (
            launch(in_process=True, data=folder + "/data", partitions=options.partitions) as cluster,
            SyncClient("shop") as client,
        ):
            where = {"address": cluster.address, "token": cluster.token}
            post(client, options.events // 2, options.sessions)
            middle = datetime.now(UTC)
            post(client, options.events // 2, options.sessions)
            if options.calls:
                asyncio.run(time_calls(client, where, middle))
            for work in options.work if not options.calls else ():
                print(f"work: {work}")
                compare(client, where, work, options)
        os.chdir("..")


if __name__ == "__main__":
    main()
