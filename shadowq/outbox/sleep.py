"""Lets an idle relay sleep until one of ShadowQ's libraries commits a row.

Model: a sleeping relay listens, and holds an advisory lock. An insert tries to share that lock (``schema.WAKE``). If it
gets it, the relay cannot fall asleep before the transaction ends. Otherwise the transaction notifies the relay.
Invariant: only a sleeping relay is notified, since PostgreSQL runs the commits of notifying transactions one by one.
"""

from typing import Final

from shadowq.outbox.schema import CHANNEL, SLEEP_LOCK
from shadowq.outbox.session import Session

FROZEN_S: Final = 90
"""PostgreSQL 14 and later end the connection of a relay that has been silent for so long, and so free its lock."""

_LOCK: Final = f"{SLEEP_LOCK} + CAST(CAST('shadowq_outbox' AS regclass) AS bigint)"


class Sleep:
    """It lasts as long as the session's present connection. Its methods raise OutboxError."""

    def __init__(self, session: Session) -> None:
        """A pooler would give the lock to other clients, and a notification would make two-phase commits fail."""
        self._session, self.is_asleep = session, False
        query = "SELECT pg_backend_pid() = :pid AND current_setting('max_prepared_transactions') = '0'"
        self._can_sleep = not session.database.sqlite and session.rows(query, pid=session.server_pid())[0][0]
        if self._can_sleep:
            session.change(f"""LISTEN {CHANNEL};
                SELECT set_config(name, '{FROZEN_S}s', false) FROM pg_settings WHERE name = 'idle_session_timeout'""")

    def begin(self) -> bool:
        """Return whether the relay has fallen asleep just now. It must then look for rows once more."""
        if self.is_asleep or not self._can_sleep:
            return False
        self.is_asleep = bool(self._session.rows(f"SELECT pg_try_advisory_lock({_LOCK})")[0][0])
        return self.is_asleep

    def end(self) -> None:
        if self.is_asleep:
            self.is_asleep = False
            self._session.rows("SELECT pg_advisory_unlock_all()")
