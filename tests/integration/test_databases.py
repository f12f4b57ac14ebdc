"""The manual's recipes for Django and SQLAlchemy, on a PostgreSQL with its default settings."""

import re
from contextlib import closing

import pytest

from local_system.scripts import Scripts
from manual import block_with
from postgres_server import postgres_server

pytestmark = [pytest.mark.part("programs"), pytest.mark.long]

BEFORE = """
import os
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
import django.core.management
from trilogue import App, Context, RetryPolicy, SyncClient, launch

DATABASE_URL = f"postgresql+psycopg://postgres@127.0.0.1:{os.environ['PORT']}/postgres"
server = dict(ENGINE="django.db.backends.postgresql", NAME="postgres", USER="postgres", HOST="127.0.0.1")
django.conf.settings.configure(
    DATABASES={"default": server | {"PORT": os.environ["PORT"], "CONN_MAX_AGE": None, "CONN_HEALTH_CHECKS": True}},
    INSTALLED_APPS=["django.contrib.contenttypes", "django.contrib.auth"],
)
django.setup()
django.core.management.call_command("migrate", verbosity=0)
django.contrib.auth.models.User.objects.create(username="ann")
django.db.connection.close()
app = App("reports")
"""
AFTER = """
with launch(in_process=True, data="data", allow_tmpfs=True), app.start(), SyncClient() as client:
    callers = ThreadPoolExecutor(16)
    for phase in ("before", "after"):
        served = sum(callers.map(lambda k: client.actor(Report, k).users(), range(1000)))
        with django.db.connection.cursor() as cursor:
            cursor.execute("SELECT count(*) - 1 FROM pg_stat_activity WHERE client_port > 0")
            print(f"{phase}: {served} calls, {cursor.fetchone()[0]} connections")
        django.db.connection.close()
        os.read(0, 1)
"""


@pytest.fixture
def postgres():
    with postgres_server() as server:
        yield server


@pytest.mark.case("django", "sqlalchemy", marks=pytest.mark.fixed)
@pytest.mark.parametrize("library", ["django", "sqlalchemy"])
def test_sixteen_callers_need_few_connections_and_outlast_a_restart(postgres, library, tmp_path):
    port, control = postgres
    recipe = block_with(f"from {library}", "def count_users(")
    with closing(Scripts(tmp_path)) as scripts:
        program = scripts.start(BEFORE, recipe, AFTER, PORT=str(port)).until("before: ")
        control("stop")
        program.process.stdin.close()
        control("start", "-o", "-k ''")
        print(output := program.finish())
    found = re.findall(r"(\d+) calls, (\d+) connections", output)
    assert [(calls, int(connections) <= 16) for calls, connections in found] == [("1000", True)] * 2
