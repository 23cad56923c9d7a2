"""Runs a release of the documented shop, and records each step that succeeds in PostgreSQL, through Django."""

from __future__ import annotations

import json
import os

import django
from django.conf import settings
from django.db import connection
from shop import app

settings.configure(DATABASES={"default": json.loads(os.environ["SHOP_DATABASE"])})
django.setup()


@app.around_task
def record(task):
    yield
    connection.cursor().execute("INSERT INTO steps VALUES (%s, %s)", [task.metadata["function"], task.body])
