"""``/admin/keys``: the clients' access keys, which are stored in etcd. GET lists them, without their secrets.

POST creates the key in the body. POST to ``rotate``, ``change`` and ``revoke`` acts on the key of the parameter ``id``.

Model: a change is one transaction on etcd. All managers see it through their watch.
Invariant: a secret leaves a manager only for a backup, as it is stored: encrypted if this manager has a
``--key-encryption-file``. Whoever creates a key chooses its id and secret, so that the request can be repeated at
another manager.
"""

import asyncio
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

import msgspec
from msgspec.structs import replace

from distribution_manager.access.key_cache import (
    EXPIRES_MS_MAX,
    InvalidKeyError,
    WrittenGrant,
    WrittenKey,
    check_effective,
    check_explicit,
    check_record,
)
from distribution_manager.access.key_sources import KeysFile
from distribution_manager.access.secret_encryption import SecretCipher, SecretCipherError, as_stored, secret_of
from distribution_manager.admin.handlers import transact
from distribution_manager.admin.route_dispatch import Call, Errors, RefusalError, handles
from distribution_manager.core.etcd.records import AccessKeyRecord, Grant, access_key_key, decode_record, encode_record
from distribution_manager.core.etcd.transactions import ABSENT, Compare, Put, Transaction
from distribution_manager.core.metadata.etcd_cache import Directory
from distribution_manager.core.metadata.key_changes import puts_for
from distribution_manager.core.metadata.revocations import add, revoke
from distribution_manager.driver import ManagerDriver
from distribution_manager.usage.last_use import LastUse
from shadowq.admin import routes
from shadowq.admin.access import CreatedKey, GrantRow, KeyList, KeyQuery, KeyRow, RotatedKey, RotateQuery
from shadowq.admin.route import Empty
from shadowq.now import utc_text
from shadowq.protocol.answers import decode_json
from shadowq.protocol.errors import ProtocolError, ShadowQError
from shadowq.text.text_files import TextFileError, convert

KEY_BYTES_MAX: Final = 64 * 1024
"""Of a new key's record. Every manager holds all of them."""
LAST_USE_SECONDS_MAX: Final = 2.0
"""The list does not wait longer for etcd."""
REVOKE_ATTEMPTS_MAX: Final = 5
_ERRORS: Errors = dict.fromkeys((ProtocolError, TextFileError, InvalidKeyError, SecretCipherError), (400, "{}"))
_NO_KEY: Final = "there is no such access key: see shadowq keys list"
_RACE: Final = "the key has just been changed by another request: retry the command"


class _Successor(msgspec.Struct, forbid_unknown_fields=True):
    access_key_id: str
    secret: str
    expires_ms: int | None = None


class _Change(msgspec.Struct, forbid_unknown_fields=True):
    grants: tuple[WrittenGrant, ...] | None = None
    expires_ms: int | None = None


@dataclass(eq=False)
class AccessKeysApi:
    """``cipher`` None: secrets are stored unencrypted. ``file``: the manager takes keys from it, and not from etcd.

    ``checked``: this manager's clients need a key.
    """

    driver: ManagerDriver
    cipher: SecretCipher | None
    file: KeysFile | None = None
    checked: bool = True
    last_use: LastUse | None = None

    def __post_init__(self) -> None:
        self._directory = self.driver.directory

    @property
    def _now_ms(self) -> int:
        return self.driver.now().clock_ms

    @handles(routes.KEYS)
    async def _list(self, _: Call[Empty]) -> KeyList:
        unreadable = sorted(self._directory.unreadable.items())
        rows = [shown(record, self._now_ms) for _, record in sorted(self._directory.access_keys.items())]
        if rows and self.last_use is not None and not self._directory.age_ms:
            with suppress(TimeoutError, ShadowQError):
                times = await asyncio.wait_for(self.last_use.read(), LAST_USE_SECONDS_MAX)
                for row in rows:
                    row["last_used"] = _time_or_none(times.get(row["access_key_id"], 0))
        return {
            "keys": rows,
            "unreadable": [item.reason for key, item in unreadable if key.startswith(access_key_key(""))],
            "checked": self.checked,
            "file": str(self.file.path) if self.file else None,
        }

    @handles(routes.CREATE_KEY, _ERRORS)
    async def _create(self, call: Call[Empty]) -> CreatedKey:
        record: AccessKeyRecord = self._decode(call.body, WrittenKey)
        check_record(record)
        check_explicit(record.grants)
        check_effective(record.grants)
        self._check_future(record.expires_ms)
        # A revocation tells keys of the same id apart by this time.
        record = replace(record, created_ms=record.created_ms or self._now_ms, first_created_ms=0, successor="")
        name, secret = record.access_key_id, record.secret
        record = as_stored(record, self.cipher)
        outcome = await transact(self.driver, add(access_key_key(name), record))
        if not outcome.succeeded and self._secret(name) != secret:
            raise RefusalError(409, f"another key has the id {name}, or it was revoked: choose a new id")
        return {"encrypted": self.cipher is not None}

    @handles(routes.ROTATE_KEY, _ERRORS)
    async def _rotate(self, call: Call[RotateQuery]) -> RotatedKey:
        given, now_ms = self._decode(call.body, _Successor), self._now_ms
        old, unchanged = await self._read(call.query["id"])
        if old.successor:
            if old.successor == given.access_key_id:  # by an earlier attempt of this request
                new, _ = await self._read(old.successor)
                if secret_of(new, self.cipher) == given.secret:
                    return {"old": shown(old, now_ms), "new": shown(new, now_ms)}
            raise RefusalError(409, f"the key was already replaced by {old.successor}: rotate that one")
        lasting_ms = old.expires_ms and min(now_ms + old.expires_ms - old.born_ms, EXPIRES_MS_MAX)
        new = replace(old, access_key_id=given.access_key_id, secret=given.secret, sealed="", first_created_ms=0)
        new = replace(new, created_ms=now_ms, expires_ms=lasting_ms if given.expires_ms is None else given.expires_ms)
        check_record(new)
        self._check_future(new.expires_ms)
        if new.access_key_id in self._directory.access_keys:
            raise RefusalError(409, f"another key has the id {new.access_key_id}: try again")
        end_ms = min(now_ms + 1000 * call.query["overlap_s"], old.expires_ms or EXPIRES_MS_MAX)
        ending, new = replace(old, expires_ms=end_ms, successor=new.access_key_id), as_stored(new, self.cipher)
        key = access_key_key(new.access_key_id)
        await self._write(
            [unchanged, Compare(key, ABSENT)], [*puts_for(old, ending, now_ms), Put(key, encode_record(new))]
        )
        return {"old": shown(ending, now_ms), "new": shown(new, now_ms)}

    @handles(routes.CHANGE_KEY, _ERRORS)
    async def _change(self, call: Call[KeyQuery]) -> KeyRow:
        given = self._decode(call.body, _Change)
        if given == _Change():
            raise RefusalError(400, "give the grants or the expiry")
        before, unchanged = await self._read(call.query["id"])
        after = before
        if given.grants is not None:
            check_explicit(given.grants)
            check_effective(given.grants)
            after = replace(after, grants=given.grants)
        if given.expires_ms is not None:
            self._check_future(given.expires_ms)
            after = replace(after, expires_ms=given.expires_ms)
        check_record(after)
        await self._write([unchanged], puts_for(before, after, self._now_ms))
        return shown(after, self._now_ms)

    def _decode[T](self, body: bytes, kind: type[T]) -> T:
        if self.file is not None:
            raise RefusalError(409, f"the managers take access keys from a file: add the key to {self.file.path}")
        if len(body) > KEY_BYTES_MAX:
            raise RefusalError(400, f"an access key has at most {KEY_BYTES_MAX} bytes with its grants: use wildcards")
        return convert(decode_json(body, object), kind, "the key")

    def _check_future(self, expires_ms: int) -> None:
        if 0 < expires_ms <= self._now_ms:
            raise InvalidKeyError(f"expiry: {utc_text(expires_ms)} has passed. To end a key now, revoke it")

    async def _read(self, access_key_id: str) -> tuple[AccessKeyRecord, Compare]:
        """The key as etcd has it, and the condition that it stays so."""
        key = access_key_key(access_key_id)
        if (item := (await transact(self.driver, Transaction([], [], [key]))).found.get(key)) is None:
            raise RefusalError(404, _NO_KEY)
        return decode_record(AccessKeyRecord, key, item.value), Compare(key, item.mod_revision)

    async def _write(self, compares: list[Compare], puts: list[Put]) -> None:
        if not (await transact(self.driver, Transaction(compares, [*puts], [put.key for put in puts]))).succeeded:
            raise RefusalError(503, _RACE)

    def _secret(self, access_key_id: str) -> str:
        """ "" if this manager cannot read it."""
        record = self._directory.access_keys.get(access_key_id, AccessKeyRecord(access_key_id=access_key_id, user=""))
        try:
            return secret_of(record, self.cipher)
        except SecretCipherError:
            return ""

    @handles(routes.REVOKE_KEY)
    async def _revoke(self, call: Call[KeyQuery]) -> Empty:
        access_key_id = call.query["id"]
        key = access_key_key(access_key_id)
        stored = access_key_id in self._directory.access_keys or key in self._directory.unreadable
        if stored:
            await self._remove(key)
        if self.file is not None and self.file.find(access_key_id):
            raise RefusalError(409, f"the key still works: remove it from {self.file.path} on every manager")
        if not stored:
            raise RefusalError(404, _NO_KEY)
        return {}

    async def _remove(self, key: str) -> None:
        """The revocation must name the key's newest record, which this manager's directory may lack."""
        for _ in range(REVOKE_ATTEMPTS_MAX):
            current, read = Directory(), await transact(self.driver, Transaction([], [], [key]))
            current.outcome(read)
            known = current if read.found else self._directory
            removal = revoke(known, key, with_later_records=True)
            if (
                await transact(self.driver, replace(removal, compares=[Compare(key, current.revision(key))]))
            ).succeeded:
                return
        raise RefusalError(503, _RACE)


def shown(record: AccessKeyRecord, now_ms: int) -> KeyRow:
    """A key without its secret."""
    return {
        "access_key_id": record.access_key_id,
        "user": record.user,
        "account": record.account,
        "grants": list(map(_shown_grant, record.grants)),
        "requests_per_second": record.requests_per_second,
        "bytes_per_second": record.bytes_per_second,
        "connections_max": record.connections_max,
        "created": utc_text(record.born_ms),
        "encrypted": bool(record.sealed),
        "expires": _time_or_none(record.expires_ms),
        "expired": 0 < record.expires_ms <= now_ms,
        "successor": record.successor or None,
    }


def _time_or_none(unix_ms: int) -> str | None:
    return utc_text(unix_ms) if unix_ms else None


def _shown_grant(grant: Grant) -> GrantRow:
    row: GrantRow = {"actions": grant.actions, "queues": grant.queues}
    return row if grant.topics is None else {**row, "topics": grant.topics}
