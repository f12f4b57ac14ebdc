"""A batch job that passes each row of a Parquet file to a web service, within the service's limits.

    python examples/batch_job.py                          # sample texts, a mock service, and a system in this process
    python examples/batch_job.py documents.parquet URL    # your texts and your service, on three Ray workers of your system

Interrupt the job, and run the same command: it continues. The program needs aiohttp. See docs/guides/actors/jobs.md.
"""

import asyncio
import hashlib
import json
import shutil
import sys
import threading
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import chdir, suppress
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from itertools import islice
from pathlib import Path
from tempfile import TemporaryDirectory

import aiohttp
import pyarrow
from pyarrow.parquet import ParquetFile, write_table
from rich.progress import Progress

from trilogue import App, CallFailed, Context, NoResult, RetryPolicy, SyncClient, launch, retried

PIECE_ROWS = 250
PIECES_AT_ONCE = 8
PIECES_PER_CALL = 10_000  # One call can await only so many others, so the job then continues in a new call.
REASONS_MAX = 10

app = App("documents")
service = app.limit("service", rate=500, per=1, concurrency=64)  # for all workers together


@app.resource
async def web() -> AsyncIterator[aiohttp.ClientSession]:
    async with aiohttp.ClientSession(raise_for_status=True) as session:
        yield session


async def classify(session: aiohttp.ClientSession, url: str, text: str, key: str) -> str:
    async with service(), session.post(url, data=text, headers={"Idempotency-Key": key}) as response:
        return await response.text()


@app.actor
@dataclass
class Document:
    """One row. It keeps its result, so a later run does not send it again."""

    topic: str | None = None

    async def process(self, ctx: Context, url: str, text: str) -> None:
        if self.topic is None:
            retry = RetryPolicy(attempts=5, timeout_s=30)
            self.topic = await ctx.once("classify", classify, ctx.resource(web), url, text, ctx.id, retry=retry)


@app.actor
@dataclass
class Piece:
    """Consecutive rows, which are in memory together."""

    is_done: bool = False

    @retried(RetryPolicy(attempts=1))  # The documents keep their results, so an error may end the call.
    async def run(self, ctx: Context, path: Path, url: str) -> dict[str, int]:
        """Return the reasons for failures, with one row for each."""
        reasons: dict[str, int] = {}

        async def process(row: int, text: str) -> None:
            try:
                await ctx.actor(Document, f"{ctx.id}/{row}").process(url, text)
            except Exception as error:  # Otherwise one failure would end the piece, while its other calls ran on.
                reasons.setdefault(str(error)[:300], row)

        if not self.is_done:
            await asyncio.gather(*(process(row, text) for row, text in json.loads(path.read_bytes())))
            self.is_done = not reasons
        return dict([*reasons.items()][:REASONS_MAX])


@app.actor
@dataclass
class Job:
    """One file. It runs a few pieces at a time, and emits its progress."""

    next_piece: int = 0
    reasons: dict[str, int] = field(default_factory=dict)

    @retried(RetryPolicy(attempts=1))
    async def run(self, ctx: Context, folder: Path, pieces: int, url: str) -> dict[str, int] | None:
        """Run the next pieces. Return the reasons for failures, or None if pieces remain."""
        end = min(self.next_piece + PIECES_PER_CALL, pieces)
        numbers = iter(range(self.next_piece, end))

        async def work() -> None:
            for number in numbers:
                self.reasons.update(await ctx.actor(Piece, f"{ctx.id}/{number}").run(folder / f"{number}.json", url))
                while len(self.reasons) > REASONS_MAX:
                    self.reasons.popitem()
                self.next_piece += 1
                ctx.emit(self.next_piece)

        await asyncio.gather(*(work() for _ in range(PIECES_AT_ONCE)))
        if end < pieces:
            return None
        reasons, self.reasons, self.next_piece = self.reasons, {}, 0
        return reasons


def split(path: Path) -> tuple[Path, int, int]:
    """Copy the texts to a folder that is named after their hash. Return it, and the numbers of pieces and rows."""
    digest, pieces, rows = hashlib.sha256(path.name.encode()), 0, 0
    with TemporaryDirectory(dir=".") as scratch, ParquetFile(path, buffer_size=1 << 20, pre_buffer=False) as file:
        (draft := Path(scratch, "draft")).mkdir()
        texts = (text for batch in file.iter_batches(PIECE_ROWS, columns=["text"]) for text in batch["text"].to_pylist())
        # Running pieces take turns. The first ones differ in size, so that they never all end at once.
        while some := [*islice(texts, min(PIECE_ROWS, 1 + PIECE_ROWS * pieces // PIECES_AT_ONCE))]:
            piece = json.dumps([*enumerate(some, rows)]).encode()
            (draft / f"{pieces}.json").write_bytes(piece)
            digest.update(piece)
            pieces, rows = pieces + 1, rows + len(some)
        if not (folder := Path(f"texts-{digest.hexdigest()[:16]}").resolve()).exists():
            draft.rename(folder)
    return folder, pieces, rows


def run_job(path: Path, url: str, workers: int, stop_options: str = "") -> None:
    """Start the file's job, or follow its unfinished call. Print the results, and exit with 1 if any row has failed."""
    folder, pieces, rows = split(path)
    with app.start(workers), SyncClient() as client:
        print(f"To stop: trilogue handlers skip --stop Job/{folder.name}{stop_options}", flush=True)
        run, reasons = client.actor(Job, folder.name).run.options(timeout_s=None), None
        with Progress() as progress:
            bar = progress.add_task(path.name, total=pieces)
            while reasons is None:
                try:
                    job = run.handle()
                except NoResult:
                    job = run.start(folder, pieces, url)
                for event in job.events():
                    progress.update(bar, completed=event.value)
                try:
                    reasons = job.result()
                except CallFailed as error:
                    sys.exit(f"{error}\nThe same command continues the job.")
        states = (state for batch in app.batches(client, Document) for state in batch.to_pylist())
        topics = Counter(one["topic"] for one in states if one["id"].startswith(folder.name) and one["topic"] is not None)
    shutil.rmtree(folder, ignore_errors=True)
    for reason, row in reasons.items():
        print(f"row {row}: {reason}")
    print(rows - topics.total(), "failed")
    print(sorted(topics.items()))
    sys.exit(1 if reasons else 0)


class MockService(BaseHTTPRequestHandler):
    """Stands in for your web service. The topic of a text is its last word."""

    requests = 0

    def do_POST(self) -> None:
        topic = self.rfile.read(int(self.headers["Content-Length"])).rpartition(b" ")[2]
        MockService.requests += 1
        with suppress(ConnectionError):  # The job was interrupted.
            self.wfile.write(b"HTTP/1.0 200 OK\r\n\r\n" + topic)


class MockServer(ThreadingHTTPServer):
    request_queue_size = 128  # room for all the connections that the limit allows


def run_sample() -> None:
    (folder := Path("example-data/batch_job")).mkdir(parents=True, exist_ok=True)
    texts = [f"Report {row} is about {topic}" for row, topic in enumerate(["cats", "rain", "tea", "trains"] * 500)]
    write_table(pyarrow.table({"text": texts}), folder / "sample.parquet")
    # The port is fixed, because an unfinished call continues with its original URL.
    threading.Thread(target=MockServer(("127.0.0.1", 8001), MockService).serve_forever, daemon=True).start()
    with chdir(folder), launch(in_process=True, data="system"):
        try:
            run_job(Path("sample.parquet"), "http://127.0.0.1:8001", workers=0, stop_options=f" --data {folder}/system")
        except KeyboardInterrupt:
            sys.exit("The same command continues the job.")
        finally:
            print(f"The service got {MockService.requests} requests in this run.")


if __name__ == "__main__":
    match sys.argv[1:]:
        case []:
            run_sample()
        case [file, url]:
            run_job(Path(file), url, workers=3)
        case _:
            sys.exit(__doc__)
