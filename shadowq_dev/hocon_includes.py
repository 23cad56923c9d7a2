"""The includes of HOCON files. The parser would read them itself, in UTF-8 only, and would fetch URLs.

Model: each included file is read by shadowq/text/text_files.py, and a copy is put into a scratch directory.
Invariant: the parser sees the word ``include`` only before the name of such a copy. Anywhere else it is in quotes.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable
from pathlib import Path
from typing import Final

from shadowq.text.quoting import excerpt
from shadowq.text.text_files import TextFileError, read_text

INCLUDES_MAX: Final = 100
"""Of one file, with those of the included files."""
SUFFIXES: Final = (".properties", ".json", ".conf")
"""An include without a suffix takes all of these. The last one wins."""

_STRING: Final = r'"(?:[^"\\\n]|\\.)*+"'
_TOKEN: Final = re.compile(
    rf'''
    (?P<start> (?: ^ | (?<=[{{,]) ) [^\S\n]*+ ) include \s*+ (?P<required> required\( \s*+ )?
        (?: (?P<kind> file | url | classpath ) \( \s*+ )? (?P<name> {_STRING} )
        (?(kind) \s*+ \) ) (?(required) \s*+ \) )
  | """ [\s\S]*? (?: "{{3,}} | \Z ) | {_STRING}
  | (?P<comment> (?: \# | // ) .* )
  | (?P<word> include )
  | (?P<unclosed> " .* )
    ''',
    re.VERBOSE | re.MULTILINE,
)
_OWN_DEFAULTS: Final = re.compile(r"/?(application|reference)(\.conf)?")
"""Most of ElasticMQ's files include this from Java's class path."""


class Includes:
    """``originals``: the name and the text of each included file, by the name of its copy."""

    def __init__(self, scratch: Path, warn: Callable[[str], None]) -> None:
        self._scratch = scratch
        self._warn = warn
        self._count = 0
        self.originals: dict[str, tuple[Path, str]] = {}

    def local(self, text: str, folder: Path) -> str:
        """The text, in which each line stays where it is. ``folder``: of its file. Raises ValueError."""
        return _TOKEN.sub(lambda token: self._replacement(token, folder), text)

    def _replacement(self, token: re.Match[str], folder: Path) -> str:
        if token["name"] is None:
            return {"comment": "", "word": '"include"', "unclosed": '"'}.get(token.lastgroup or "", token[0])
        self._count += 1
        if self._count > INCLUDES_MAX:
            raise ValueError(f"there are more than {INCLUDES_MAX} includes: does a file include itself?")
        copy, name, kind = self._scratch / str(self._count), json.loads(token["name"]), token["kind"]
        if kind == "url" and name.startswith("file:"):
            name, kind = name.removeprefix("file:"), "file"
        if kind in ("url", "classpath") or "://" in name:
            if not (kind == "classpath" and _OWN_DEFAULTS.fullmatch(name)):
                self._warn(f"the include of {excerpt(name)} has no effect: only files are included")
        elif not self._copy(path := Path(name) if kind == "file" else folder / name, copy):
            if token["required"]:
                raise ValueError(f"there is no file {excerpt(path)}, which an include requires")
            self._warn(f"the include of {excerpt(path)} has no effect: there is no such file")
        return f'{token["start"]}include "{copy.name}"' + "\n" * token[0].count("\n")

    def _copy(self, path: Path, copy: Path) -> bool:
        """Returns whether there is a file."""
        files = [path] if path.suffix in SUFFIXES else [Path(f"{path}{suffix}") for suffix in SUFFIXES]
        found = [file for file in files if file.exists()]
        for file in found:
            try:
                text = read_text(file, has_comments=True)
            except OSError as error:
                raise TextFileError(f"{file} cannot be read: {error.strerror}") from error
            target = copy.with_suffix(file.suffix)
            self.originals[target.name] = file, text
            target.write_text(text if file.suffix == ".properties" else self.local(text, file.parent), "utf-8")
        return bool(found)
