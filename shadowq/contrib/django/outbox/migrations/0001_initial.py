"""Creates version 1 of the outbox's tables, in each PostgreSQL or SQLite database that the routers allow."""

from typing import Any

from django.db import migrations

from shadowq.contrib.django.outbox.tables import creation, removal


class CreateTables(migrations.RunSQL):
    """The statements depend on the database. Unlike RunPython, this shows them in ``sqlmigrate``."""

    def database_forwards(self, _: str, editor: Any, *__: object) -> None:
        for statement in creation(editor.connection):
            editor.execute(statement, None)

    def database_backwards(self, _: str, editor: Any, *__: object) -> None:
        for statement in removal(editor.connection, only_if_empty=not editor.collect_sql):
            editor.execute(statement, None)


class Migration(migrations.Migration):
    initial = True
    operations = (CreateTables("", ""),)
