"""Golden storages: what each release's JavaScript client stored in IndexedDB and in a user's own storage.

A file has the storage's content, and the record that `javascript/golden_storage.mjs` returned. The record includes the requests
that reached the release's gateway, so a test can bring a new system into the state that the client last saw.
"""

import json
import sqlite3
import subprocess
from contextlib import closing, contextmanager
from pathlib import Path

from playwright.sync_api import sync_playwright

import releases
from local_system.bare import BareSystem
from local_system.browser import chromium
from local_system.gateway import LocalGateway
from local_system.scripts import DEADLINE_S, Scripts
from local_system.waiting import eventually
from node_tests import NODE

SUPPORT = Path(__file__).parent
FOLDER = SUPPORT.parent / "compat" / "golden_javascript"
FILES = sorted(FOLDER.glob("*/*.json"))
SCENARIO = SUPPORT / "javascript" / "golden_storage.mjs"
GATEWAY = "@GATEWAY@"
"""Stands for the gateway's URL, which is the page's origin and a part of the database's name."""

IN_NODE = """
import { connect } from "./trilogue.js"
import { sqliteStorage } from "./sqlite_storage.mjs"

const [scenario, step, url, token, argument] = process.argv.slice(1)
const options = { url, token, storage: sqliteStorage("storage.db") }
console.log(JSON.stringify(await (await import(scenario))[step](connect, options, JSON.parse(argument))))
"""
IN_BROWSER = """async ([source, step, url, token, argument, deadlineMs]) => {
  const { connect } = await import(`${url}/trilogue.js`)
  const scenario = await import(`data:text/javascript,${encodeURIComponent(source)}`)
  const late = new Promise((_, reject) => setTimeout(() => reject(new Error(`${step} hangs`)), deadlineMs))
  return JSON.stringify(await Promise.race([scenario[step](connect, { url, token }, JSON.parse(argument)), late]))
}"""


@contextmanager
def notebook_gateway(root, code=None):
    """Yield a gateway of a new system with a worker of `golden_notebook`. `code` selects a release for all of them."""
    with BareSystem(root, stores=1) as system, closing(Scripts(root)) as scripts:
        system.start(*system.stores, *system.sessions, code=code)
        gateway = LocalGateway(system)
        variables = {"TRILOGUE_ADDRESS": ",".join(system.addresses), "TRILOGUE_TOKEN_FILE": str(root / "token")}
        system.take("session-0")
        system.until("session-0", state="open")
        path = ":".join(map(str, filter(None, (code, SUPPORT))))
        worker = scripts.command("handlers", "run", "golden_notebook:app", PYTHONPATH=path, **variables)
        gateway.start(code)
        try:
            with gateway.http() as http:
                eventually(lambda: "Notebook" in http.get("openapi.json").text, DEADLINE_S, lambda: worker.output)
            yield gateway
        finally:
            gateway.kill()


def download_client(gateway, folder):
    """Save the modules and the type declarations that the gateway serves."""
    (folder / "trilogue").mkdir(parents=True)
    (folder / "package.json").write_text('{"type": "module"}')
    with gateway.http() as http:
        for name in {"trilogue.js", "trilogue.d.ts", *http.get(f"{gateway.url}/trilogue/files.json").json()}:
            (folder / name).parent.mkdir(parents=True, exist_ok=True)
            (folder / name).write_bytes(http.get(f"{gateway.url}/{name}").raise_for_status().content)


def run_on_sqlite(gateway, release, folder, step, argument, content=None):
    """Run a step of the scenario in Node, on the storage from the release's manual. Return its result and the table's rows."""
    download_client(gateway, folder)
    (folder / "sqlite_storage.mjs").write_bytes(releases.git("show", f"{release}:tests/support/javascript/sqlite_storage.mjs"))
    with closing(sqlite3.connect(folder / "storage.db")) as database:
        with database:
            database.execute("CREATE TABLE records (key TEXT PRIMARY KEY, value TEXT)")
            database.executemany("INSERT INTO records VALUES (?, ?)", (content or {}).items())
        arguments = SCENARIO.as_uri(), step, gateway.url, gateway.token(), json.dumps(argument)
        command = [NODE, "--input-type=module", "--eval", IN_NODE, *arguments]
        done = subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=DEADLINE_S)
        assert done.returncode == 0, done.stderr
        return json.loads(done.stdout), dict(database.execute("SELECT key, value FROM records ORDER BY key"))


def run_on_indexeddb(gateway, release, folder, step, argument, content=None):
    """Run a step of the scenario in Chromium, on the default storage. Return its result and all of the origin's databases."""
    state = json.loads(json.dumps(content).replace(GATEWAY, gateway.url))
    with sync_playwright() as playwright, playwright.chromium.launch(**chromium()) as browser:
        context = browser.new_context(storage_state=state)
        page = context.new_page()
        page.goto(f"{gateway.url}/healthz")
        arguments = SCENARIO.read_text(), step, gateway.url, gateway.token(), json.dumps(argument), DEADLINE_S * 1000
        result = page.evaluate(IN_BROWSER, [*arguments])
        state = context.storage_state(indexed_db=True)
    return json.loads(result), json.loads(json.dumps(state).replace(gateway.url, GATEWAY))


STORAGES = {"sqlite": run_on_sqlite, "indexeddb": run_on_indexeddb}
