"""A project of Alembic creates the outbox's tables in a migration, and keeps them."""

import subprocess
import sys

import sqlalchemy

from tests.integration.outbox.conftest import new_postgres_url

ENVIRONMENT = """
import sqlalchemy
from alembic import context

with sqlalchemy.create_engine(URL).begin() as connection:
    context.configure(connection, target_metadata=sqlalchemy.MetaData(), include_schemas=True)
    context.run_migrations()
"""
MIGRATION = """
from alembic import op
from shadowq import outbox

revision, down_revision = "1", None

def upgrade():
    for statement in outbox.statements(sqlite=False):
        op.execute(statement)
    op.execute("CREATE TABLE obsolete (id integer)")
"""
COMMANDS = """
from alembic import command, config

settings = config.Config("alembic.ini")
command.init(settings, "migrations")
for name, text in FILES.items():
    with open(f"migrations/{name}", "w") as file:
        file.write(text)
settings = config.Config("alembic.ini")
command.upgrade(settings, "head")
command.revision(settings, "next", autogenerate=True, rev_id="2")
command.upgrade(settings, "head")
"""


def test_autogenerate_drops_other_tables_but_not_the_outbox(postgres, tmp_path):
    url = new_postgres_url(postgres).replace("postgresql:", "postgresql+psycopg:")
    files = {"env.py": f"URL = {url!r}{ENVIRONMENT}", "versions/1.py": MIGRATION}
    subprocess.run([sys.executable, "-Werror", "-c", f"FILES = {files!r}{COMMANDS}"], cwd=tmp_path, check=True)
    assert "shadowq" not in (tmp_path / "migrations/versions/2_next.py").read_text()
    tables = sqlalchemy.inspect(sqlalchemy.create_engine(url, poolclass=sqlalchemy.NullPool)).get_table_names()
    assert sorted(tables) == ["alembic_version", "shadowq_outbox", "shadowq_outbox_streams"]
