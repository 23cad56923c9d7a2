"""The backups of one cluster in a target: encrypted objects, and manifests that name them.

Model: a chunk's name is a keyed hash of its content, so equal chunks are stored once.
Invariants: whatever is read has been authenticated, together with its name. Whatever is written is read back. A
manifest is written after its chunks, and removed before them.
"""

import hmac
import os
import re
import zlib
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress

import msgspec
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from distribution_manager.access.secret_encryption import NONCE_BYTES
from distribution_manager.admin.backup_messages import decode
from shadowq.protocol.answers import DECODING_ERRORS
from shadowq.protocol.commands import encode
from shadowq.protocol.copies import LogEntry, Row
from shadowq.protocol.versions import NEWEST, OLDEST_DATA
from shadowq_tools.backup.errors import BackupError, DamagedError
from shadowq_tools.backup.lock import Lock
from shadowq_tools.backup.manifest import LogPiece, Manifest, Versioned
from shadowq_tools.backup.targets import PARTIAL, Target

FORMAT = 1
LABEL = "shadowq-backups.json"
_CHUNK = re.compile(r"data/[0-9a-f]{2}/([0-9a-f]{40})")
_MANIFEST = re.compile(r"backups/([0-9]{8})")
_PARTIAL = re.compile(PARTIAL + "[0-9a-f]{16}")


class _Label(msgspec.Struct):
    format: int
    key_id: str = ""


def open_repository(target: Target, spellings: list[bytes]) -> Repository:
    """With the first spelling that fits. If none does, as with the first of all. Raises BackupError."""
    labelled = target.get(LABEL) is not None
    for key in spellings:
        if labelled:
            with suppress(BackupError):
                return Repository(target, key)
        elif _opens_a_backup(repository := Repository(target, key)):
            return repository
    return Repository(target, spellings[0])


def _opens_a_backup(repository: Repository) -> bool:
    for number in repository.numbers(needed=False):
        with suppress(DamagedError):
            repository.read(manifest_name(number))
            return True
    return False


class Repository:
    """Threads may share it. Methods raise BackupError."""

    def __init__(self, target: Target, key: bytes) -> None:
        """``key`` is random, so a fast derivation is safe."""
        derived = HKDF(algorithm=SHA256(), length=72, salt=None, info=b"shadowq backups 1").derive(key)
        self.target = target
        self._cipher, self._naming_key = AESGCM(derived[:32]), derived[32:64]
        self._label = _Label(FORMAT, derived[64:].hex())
        self._key_is_confirmed = self._check_label()

    def _check_label(self) -> bool:
        """Returns whether there is one. Backups can be read without it."""
        stored = self.target.get(LABEL)
        if stored is None:
            return False
        try:
            label = msgspec.json.decode(stored, type=_Label)
        except DECODING_ERRORS as error:
            raise BackupError(f"{self.target}/{LABEL} is damaged: remove it, the backups do not need it") from error
        if label.format != FORMAT:
            text = f"{self.target} has backups of format {label.format}, and this release knows format {FORMAT}"
            raise BackupError(f"{text}: use the release that wrote them")
        if label.key_id != self._label.key_id:
            raise BackupError(f"the backups in {self.target} are encrypted with another key: correct --key-file")
        return True

    def write_label(self) -> None:
        if not self._check_label():
            self.target.put(LABEL, msgspec.json.encode(self._label) + b"\n")

    # --- objects ---------------------------------------------------------------------------------------------------

    def read(self, name: str) -> bytes:
        stored = self.target.get(name)
        if stored is None:
            raise DamagedError(f"{self.target}/{name} is missing")
        try:
            return zlib.decompress(self._cipher.decrypt(stored[:NONCE_BYTES], stored[NONCE_BYTES:], name.encode()))
        except (InvalidTag, ValueError) as error:
            doubt = "" if self._key_is_confirmed else " (or --key-file has another key: check that first)"
            raise DamagedError(f"{self.target}/{name} is damaged{doubt}") from error

    def write(self, name: str, content: bytes) -> int:
        """Returns the stored size."""
        nonce = os.urandom(NONCE_BYTES)
        stored = nonce + self._cipher.encrypt(nonce, zlib.compress(content, 1), name.encode())
        self.target.put(name, stored)
        if self.holds(name, content):
            return len(stored)
        raise BackupError(f"{self.target} does not return {name} as it was written: use another disk or bucket")

    def holds(self, name: str, content: bytes) -> bool:
        with suppress(DamagedError):
            return self.read(name) == content
        return False

    def chunk_of(self, content: bytes) -> str:
        return hmac.digest(self._naming_key, content, "sha256")[:20].hex()

    def chunks(self) -> set[str]:
        return {found[1] for name in self.target.find("data/") if (found := _CHUNK.fullmatch(name))}

    def rows(self, chunk: str) -> list[Row]:
        return decode(self.read(chunk_name(chunk)), list[Row])

    def entries(self, piece: LogPiece) -> list[LogEntry]:
        return decode(self.read(chunk_name(piece.chunk)), list[LogEntry])

    # --- manifests -------------------------------------------------------------------------------------------------

    def numbers(self, *, needed: bool = True) -> list[int]:
        """Of all backups, the oldest first. ``needed``: it is an error if there is none."""
        numbers = sorted(int(found[1]) for name in self.target.find("backups/") if (found := _MANIFEST.fullmatch(name)))
        if needed and not numbers:
            raise BackupError(
                f"{self.target} has no backups: check the repository's location, or run shadowq backup create"
            )
        return numbers

    def manifest(self, number: int) -> Manifest:
        content = self.read(manifest_name(number))
        written = decode(content, Versioned)
        if not OLDEST_DATA <= written.version <= NEWEST:
            raise BackupError(
                f"backup {number} is of cluster version {written.version}, which this release does not know: "
                f"use release {written.release}"
            )
        return decode(content, Manifest)

    def newest_first(self, after: int = 0, damaged: Callable[[DamagedError], object] = str) -> Iterator[Manifest]:
        """Yields the undamaged manifests whose numbers are greater. It calls ``damaged`` for each of the others."""
        for number in reversed(self.numbers(needed=False)):
            if number > after:
                try:
                    yield self.manifest(number)
                except DamagedError as error:
                    damaged(error)


class Writer:
    """Changes a repository, under its lock: see ``writing``. ``stored``: the chunks that need not be written again."""

    def __init__(self, repository: Repository, lock: Lock) -> None:
        self.repository = repository
        self.stored = repository.chunks()
        self._before = frozenset(self.stored)
        self.lock = lock
        self._begun: set[str] = set()
        self._sizes: list[int] = []
        self._manifests: list[str] = []

    @property
    def written_bytes(self) -> int:
        return sum(self._sizes)

    def add(self, items: list[Row] | list[LogEntry]) -> str:
        """Returns their chunk."""
        content = encode(items)
        chunk = self.repository.chunk_of(content)
        if chunk not in self.stored:
            # earlier backups need an intact chunk, and a bad write would damage it
            if not (chunk in self._before and self.repository.holds(chunk_name(chunk), content)):
                self._begun.add(chunk)
                self._sizes.append(self.repository.write(chunk_name(chunk), content))
            self.stored.add(chunk)
        return chunk

    def commit(self, manifest: Manifest) -> None:
        self.remove(map(chunk_name, self._begun - self._before - manifest.chunks()))
        self.repository.write_label()
        self.lock.check()
        self._manifests.append(manifest_name(manifest.number))
        self._sizes.append(self.repository.write(self._manifests[-1], encode(manifest)))

    def take_back(self) -> None:
        """Removes what this writer has added. A write that has failed may have happened all the same."""
        self.remove([*self._manifests, *map(chunk_name, self._begun - self._before)])

    def remove(self, names: Iterable[str]) -> None:
        """In this order. It stops at the first failure."""
        for name in names:
            self.lock.check()
            self.repository.target.remove(name)


@contextmanager
def writing(repository: Repository) -> Iterator[Writer]:
    """An error takes back what was added. An interruption leaves it, so that the next backup need not write it."""
    with Lock(repository.target) as lock:
        writer = Writer(repository, lock)
        writer.remove(filter(_PARTIAL.fullmatch, repository.target.find(PARTIAL)))
        try:
            yield writer
        except Exception:
            with suppress(BackupError):
                writer.take_back()
            raise


def chunk_name(chunk: str) -> str:
    return f"data/{chunk[:2]}/{chunk}"


def manifest_name(number: int) -> str:
    return f"backups/{number:08}"
