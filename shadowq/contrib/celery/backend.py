"""Celery's result backend ``shadowq://``: its key-value backend on a Store, with chords of our own.

Invariant: while no manager answers, a worker waits with its task's outcome. If it raised an error, Celery would
acknowledge the task, whose result and chord would be pending for ever. Other callers get the error.
"""

import contextlib
import functools
import logging
import math
import time
import uuid
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any, Final

from celery import signals, states
from celery.app.backends import by_url
from celery.backends.base import KeyValueStoreBackend
from celery.canvas import group, maybe_signature
from celery.exceptions import ChordError, ImproperlyConfigured
from celery.result import ResultSet
from kombu.exceptions import OperationalError
from kombu.utils.encoding import bytes_to_str, ensure_bytes
from kombu.utils.functional import retry_over_time

from shadowq.client.backoff import Backoff
from shadowq.contrib.celery.chords import Header, Run, task_ids
from shadowq.contrib.celery.reruns import FOLLOWS, RUN, next_run, run_of
from shadowq.contrib.celery.store import Store
from shadowq.contrib.queues import REGIONS, REGIONS_PROPERTY
from shadowq.contrib.sqs_client import DEFAULT_REGION, Address, managers_at
from shadowq.outbox import OutboxError, rows, transactions
from shadowq.protocol.limits import RETENTION_SECONDS_MAX

BACKOFF: Final = Backoff(2, 4)
OPTIONS: Final = ("region", "global_keyprefix", "result_chord_ordered")
"""Celery itself reads the second. The results of a chord are always in order."""
EXPIRED: Final = "The chord {} is no longer stored. If it needs more time, raise result_chord_expires."
ROUND: Final = "shadowq_round"
"""This property of a chord's body names the chord's run, and the round that has sent the body."""
CARRIED: Final = "shadowq_chord"
CARRIED_TASKS_MAX: Final = 200
"""In a transaction, a header of up to so many tasks is not stored, but travels with each in this option of the body."""

log = logging.getLogger(__name__)


class Backend(KeyValueStoreBackend):
    key_t = staticmethod(bytes_to_str)
    supports_autoexpire = True
    supports_native_join = True
    supports_result_compression = True

    def __init__(self, app: Any, url: str | None = None, **options: Any) -> None:
        """Without a URL it has the application's: a pickled result must not carry the secret."""
        if url is None:
            _, url = by_url(app.backend_cls or app.conf.result_backend, app.loader)
        super().__init__(app, url=url, **options)
        given = app.conf.result_backend_transport_options
        if unknown := sorted(given.keys() - OPTIONS):
            raise ImproperlyConfigured(
                f"result_backend_transport_options: ShadowQ has no {unknown[0]}: remove it. It has {', '.join(OPTIONS)}"
            )
        asked = app.conf.broker_transport_options.get("queue_attributes") or {}
        wanted_s = max(_seconds(self.expires, "result_expires"), _seconds(self.chord_expires, "result_chord_expires"))
        try:
            self._address = replace(Address.parse(url or ""), region=given.get("region", DEFAULT_REGION))
            self._store = _store_at(self._address, math.ceil(wanted_s), str(asked.get(REGIONS, "")))
        except ValueError as error:
            raise ImproperlyConfigured(f"result_backend: {error}") from None

    def as_uri(self, include_password: bool = False) -> str:
        if include_password:
            return str(self.url)
        return f"{'shadowqs' if self._address.tls else 'shadowq'}://{self._address.authority(0)}/{self._address.prefix}"

    def exception_safe_to_retry(self, exc: Exception) -> bool:
        return isinstance(exc, OperationalError)

    def get(self, key: str) -> bytes | None:
        return self._store.get(key) or None

    def mget(self, keys: Sequence[str]) -> list[bytes | None]:
        return [value or None for value in self._store.get_many(keys)]

    def set(self, key: str, value: str | bytes) -> None:
        self._store.put(key, ensure_bytes(value))

    def delete(self, key: str) -> None:
        self._store.delete(key)

    def store_result(
        self, task_id: str, result: Any, state: str, traceback: str | None = None, request: Any = None, **options: Any
    ) -> Any:
        store = functools.partial(super().store_result, task_id, result, state, traceback, request, **options)
        return store() if request is None else self._patiently(store, request)

    def _store_result(
        self, task_id: str, result: Any, state: str, traceback: str | None = None, request: Any = None, **_: Any
    ) -> Any:
        """As in Celery, a success stays. But a later run replaces it, since two runs may overlap.

        An outdated body has seen old results of its chord, so its outcome must not stand for that of the next one.
        """
        if self.is_outdated(request):
            return result
        entry, run = self._get_task_meta_for(task_id), run_of(request)
        if entry["status"] != states.SUCCESS or entry.get(RUN, 0) < run:
            meta = self._get_result_meta(result=result, state=state, traceback=traceback, request=request)
            meta |= {"task_id": bytes_to_str(task_id)} | ({RUN: run} if run else {})
            self.set(self.get_key_for_task(task_id), self.encode(meta))
        return result

    def confine(self, regions: str) -> None:
        """Narrows the regions of stored results without waiting for the next one, which meets any error again."""
        with contextlib.suppress(OperationalError, ImproperlyConfigured):
            self._store.confine(regions, anew=True)

    def protect_like(self, queue: str) -> None:
        """Lets the results follow a task queue's protection. A worker repeats this, so a failure does not last."""
        with contextlib.suppress(OperationalError, ImproperlyConfigured):
            self._store.protect_like(queue)

    def wait_for(self, *arguments: Any, on_interval: Callable[[], object] | None = None, **options: Any) -> Any:
        """``on_interval`` raises a parent's error. As on Redis, that comes before the ChordError that it causes."""
        meta = super().wait_for(*arguments, on_interval=on_interval, **options)
        if on_interval and meta["status"] in states.PROPAGATE_STATES:
            on_interval()
        return meta

    def wait_for_pending(self, result: Any, *arguments: Any, **options: Any) -> Any:
        _require_commit(result)
        return super().wait_for_pending(result, *arguments, **options)

    def iter_native(self, result: Any, *arguments: Any, **options: Any) -> Any:
        _require_commit(result)
        return super().iter_native(result, *arguments, **options)

    def apply_chord(self, header_result_args: Sequence[Any], body: Any, **_: Any) -> None:
        group_id, results = header_result_args
        header = [_header_of(one) for one in results]
        if transactions.is_open() and len(list(task_ids(header))) <= CARRIED_TASKS_MAX:
            body.options[CARRIED] = {group_id: (uuid.uuid4().hex, header, time.time())}
        else:
            Run.begin(self._store, self.get_key_for_chord(group_id), header)

    def _run_of(self, group_id: str, body: Any) -> Run | None:
        if carried := body and body["options"].get(CARRIED, {}).get(group_id):
            return Run.carried(self._store, *carried)
        return Run.find(self._store, self.get_key_for_chord(group_id))

    def add_to_chord(self, chord_id: str, result: Any) -> None:
        run = self._run_of(chord_id, (task := self.app.current_worker_task) and task.request.chord)
        if run is None:
            raise ChordError(EXPIRED.format(chord_id))
        run.add(_header_of(result))

    def reopen_chord(self, request: Any) -> None:
        """The task runs again, so its chord waits for it."""
        if run := request.group and self._run_of(request.group, request.chord):
            run.reopen_task(str(request.id))

    def is_outdated(self, request: Any) -> bool:
        """Return whether this is the body of a chord whose tasks now run again, and will send another."""
        run_id, round_id = (getattr(request, "properties", None) or {}).get(ROUND) or ("", "")
        return bool(run_id) and Run(self._store, run_id).round() not in ("", round_id)

    def on_chord_part_return(self, request: Any, state: str, result: Any, **_: Any) -> None:
        if request.group and request.id:
            part = ensure_bytes(self.encode({"status": state, "result": self.encode_result(result, state)}))
            self._patiently(lambda: self._end_chord_task(request, part, state), request)

    def _end_chord_task(self, request: Any, part: bytes, state: str) -> None:
        body, task_id = maybe_signature(request.chord, app=self.app), str(request.id)
        run = self._run_of(request.group, body)
        has_failed, is_rerun = state in states.PROPAGATE_STATES, bool(run_of(request))
        header = run and run.end_task(task_id, part, has_failed=has_failed, is_rerun=is_rerun)
        round_id, stored = (run.round(), run.parts(header)) if run and header else ("", {})
        if not all(stored.values()):  # A task has just begun to run again, and will get here too.
            return
        parts = {one: self.decode_result(data) for one, data in stored.items()}
        fails = any(one["status"] in states.PROPAGATE_STATES for one in parts.values())
        try:
            if run is None:
                raise ChordError(EXPIRED.format(request.group))
            if not (header and run.claim(task_id, round_id=round_id, fails=fails)):
                return
            later = next_run(request) if round_id else {}
            body.set(**{FOLLOWS: request.group, ROUND: [run.id, round_id], **later})
            _send_body(body, header, parts)
        except ChordError as error:
            log.error("Chord %r raised: %r", request.group, error)
            if isinstance(body, group):  # Celery would revoke its unsent tasks, which could then not follow a redrive.
                results = body.freeze()
                results.revoke, body.freeze = lambda: None, lambda: results
            self.chord_error_from_stack(body, error)
        if run is not None:  # This is retried by itself, or the body would be sent again.
            self._patiently(functools.partial(run.close, round_id=round_id, fails=fails))

    def _patiently(self, call: Callable[[], Any], request: Any = None) -> Any:
        """``request``: the task whose outcome the call stores."""

        def confined() -> Any:
            self._store.confine((getattr(request, "properties", None) or {}).get(REGIONS_PROPERTY, ""))
            return call()

        def pause_s(error: Exception, _: object, retries: int) -> float:
            log.warning("The outcome of a task is not stored yet. Trying again: %s", error)
            return BACKOFF.after(retries + 1)

        return retry_over_time(confined, OperationalError, errback=pause_s, max_retries=self.max_retries)


@signals.worker_ready.connect  # type: ignore[untyped-decorator]
def _check_key(sender: Any, **_: object) -> None:
    """Stops a worker before it runs tasks whose results it could not store. Celery would only log an error."""
    try:
        if isinstance(backend := sender.app.backend, Backend) and not sender.app.conf.task_ignore_result:
            with contextlib.suppress(OperationalError):
                backend.get("any key")
    except ImproperlyConfigured as error:
        log.critical("%s", error)
        raise SystemExit(1) from None


def _require_commit(result: Any) -> None:
    """Raise UncommittedError if the first task that leads to the result is not committed."""
    if (parent := getattr(result, "parent", None)) is not None:
        _require_commit(parent)
    elif isinstance(result, ResultSet):
        for first in result.results[:1]:
            _require_commit(first)
    elif (alias := rows.id_for(str(result.id))) in rows.recent:
        try:
            rows.find(alias)
        except rows.UncommittedError:
            raise rows.uncommitted(result.id) from None
        except OutboxError as error:
            log.warning("%s", error)
        rows.recent.pop(alias, None)


def _send_body(body: Any, header: Header, parts: dict[str, Any]) -> None:
    """Raises ChordError or OperationalError."""

    def value_of(member: Header) -> Any:
        if not isinstance(member, str):
            return [value_of(one) for one in member]
        if (part := parts[member])["status"] in states.PROPAGATE_STATES:
            raise ChordError(f"Dependency {member} raised {part['result']!r}") from part["result"]
        return part["result"]

    try:
        body.delay(value_of(header))
    except ChordError, OperationalError:
        raise
    except Exception as error:
        raise ChordError(f"Callback error: {error!r}") from error


@functools.cache
def _store_at(address: Address, lifetime_s: int, regions: str) -> Store:
    """Celery makes a backend for each thread."""
    return Store(managers_at(address), lifetime_s, regions)


def _seconds(value: Any, setting: str) -> float:
    """A setting from the environment is a string, which Celery's Redis backend takes too."""
    with contextlib.suppress(TypeError, ValueError):
        if 0 < (seconds := float(value)) <= RETENTION_SECONDS_MAX:
            return seconds
    raise ImproperlyConfigured(f"{setting} must be seconds or a timedelta, above 0 and up to 14 days, not {value!r}")


def _header_of(result: Any) -> Header:
    return [_header_of(one) for one in result.results] if isinstance(result, ResultSet) else str(result.id)
