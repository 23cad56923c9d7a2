"""What bash offers after some words."""

from __future__ import annotations

import shutil
import subprocess

import pytest

from shadowq_tools import cli

pytestmark = pytest.mark.skipif(shutil.which("bash") is None, reason="without bash")


@pytest.mark.parametrize(
    ("words", "offered"),
    [
        (["sta"], ["status"]),
        (["keys", ""], ["create", "list", "rotate", "change", "revoke", "--help"]),
        (["keys", "create", "status", "--acc"], ["--account"]),
        (["drain", "--data", "x", "r1", "--un"], ["--undo"]),
        (["drain", "r"], []),
    ],
)
def test_words_are_completed(words: list[str], offered: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    assert cli.main(["completion"]) == 0
    typed = " ".join(f"'{word}'" for word in ["shadowq", *words])
    ask = f'COMP_WORDS=({typed}); COMP_CWORD={len(words)}; _shadowq; printf "%s\\n" "${{COMPREPLY[@]}}"'
    command = ["bash", "-c", capsys.readouterr().out + ask]
    done = subprocess.run(command, capture_output=True, text=True, check=True)
    assert (done.stdout.split(), done.stderr) == (offered, "")
