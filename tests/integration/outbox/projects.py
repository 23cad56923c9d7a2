"""Runs the commands of the Django project in shop/."""

import json
import os
import signal
import subprocess
import sys

import pytest

from tests.integration.contrib.conftest import ROOT, WAIT_S, Workers
from tests.postgres_server import PASSWORD, USER

ON_EACH_DATABASE = pytest.mark.parametrize("kind", ["sqlite", pytest.param("postgresql", marks=pytest.mark.slow)])
SLOWLY_ON_EACH_DATABASE = pytest.mark.parametrize(
    "kind", [pytest.param("sqlite", marks=pytest.mark.long), pytest.param("postgresql", marks=pytest.mark.slow)]
)


class Shop(Workers):
    def __init__(self, folder, server, postgres):
        super().__init__(folder)
        self.databases = {}
        for alias in ("default", "orders", "replica"):
            self.databases[alias] = {
                "ENGINE": "django.db.backends.sqlite3",
                "NAME": str(folder / alias),
                "OPTIONS": {"transaction_mode": "IMMEDIATE", "timeout": 30},
            }
            if postgres and alias != "replica":
                self.databases[alias] = {
                    "ENGINE": "django.db.backends.postgresql",
                    "NAME": postgres.new_database(),
                    "OPTIONS": {"pool": {"min_size": 1, "max_size": 8}} if alias == "default" else {},
                } | {"HOST": "127.0.0.1", "PORT": postgres.port, "USER": USER, "PASSWORD": PASSWORD}
        self.variables = server.environment | {
            "BROKER": server.url.replace("http", "shadowq"),
            "DATABASES": json.dumps(self.databases),
            "DJANGO_SETTINGS_MODULE": "tests.integration.outbox.shop.settings",
        }

    def run(self, *arguments):
        """Return what Python prints with these arguments."""
        variables = os.environ | self.variables | {"JOURNAL": str(self.folder), "WORKER": "sender"}
        ended = subprocess.run(
            [sys.executable, *arguments], env=variables, cwd=ROOT, capture_output=True, text=True, check=False
        )
        assert ended.returncode == 0, ended.stdout + ended.stderr
        return ended.stdout + ended.stderr

    def play(self, scenario):
        return self.run("-c", f"from tests.integration.outbox.shop.scenarios import *; {scenario}")

    def work(self, name, *arguments):
        self.start(name, list(arguments), {}, **self.variables)

    def stop(self, name):
        self.processes[name].send_signal(signal.SIGTERM)
        assert self.processes[name].wait(WAIT_S) == 0
        assert "outbox" not in self.log(name).replace("tests.integration.outbox", "")


@pytest.fixture
def shop(request, kind, tmp_path, server):
    made = Shop(tmp_path, server, request.getfixturevalue("postgres") if kind == "postgresql" else None)
    yield made
    for name in made.processes:
        made.kill(name)
        print(f"--- {name}\n{made.log(name)[-6000:]}")
