"""Reads the key of backups.

Model: the key is the file's text, however it was saved. Up to release 0.2 it was the file's bytes, with a byte order
mark, CRLF or UTF-16. A place keeps the key with which it began.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from distribution_manager.access.secret_encryption import KEY_CHARACTERS_MIN
from shadowq.text.text_files import BYTE_ORDER_MARK, TextFileError, clean_text, read_bytes
from shadowq_tools.backup.errors import BackupError


def read_spellings(path: Path) -> list[bytes]:
    """The key for a new place, then those that earlier releases may have made of the file. Raises BackupError."""
    try:
        data = read_bytes(path)
    except OSError as error:
        raise BackupError(f"cannot read {path} ({error.strerror}): correct --key-file") from error
    except TextFileError as error:
        raise BackupError(f"{error}: correct --key-file") from error
    keys = [data.strip()]
    with suppress(TextFileError):  # random bytes are a key, too
        key = clean_text(data, path).encode().strip()
        if len(key) >= KEY_CHARACTERS_MIN:
            keys = [key, *keys, BYTE_ORDER_MARK.encode() + key]
    if len(keys[0]) < KEY_CHARACTERS_MIN:
        raise BackupError(f"{path} needs {KEY_CHARACTERS_MIN} random characters: make them with openssl rand -hex 32")
    return list(dict.fromkeys(keys))
