"""PostgreSQL as a node's store: docs/design/storage.md.

Only ``location.py`` and ``mark.py`` can be imported without psycopg, which is an extra.
"""
