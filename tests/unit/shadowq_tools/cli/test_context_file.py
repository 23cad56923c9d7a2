"""Which cluster a command works on, and what its errors name."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from shadowq.text.terminal import FAILED
from shadowq_tools import cli
from shadowq_tools.cli import program
from shadowq_tools.cli.cluster_selection import choose_cluster

NOBODY = "127.0.0.1:1"


@pytest.fixture
def secret(tmp_path: Path) -> Path:
    path = tmp_path / "secret"
    path.write_text("0123456789abcdef\n")
    path.chmod(0o600)
    return path


def settings(*arguments: str) -> dict[str, str]:
    """Of the cluster that ``shadowq status`` would work on with these arguments."""
    chosen = choose_cluster(program.build_parser().parse_args(["status", *arguments]))
    return {name: value for name, (value, _) in chosen.settings.items()}


def test_the_chosen_context_is_what_commands_mean(secret: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert settings() == {"data": ".shadowq"}
    assert cli.main(["context", "add", "live", "--manager", NOBODY, "--secret-file", str(secret)]) == 0
    assert settings() == {"data": ".shadowq"}, "a context that is added is not chosen yet"
    assert cli.main(["context", "use", "live"]) == 0
    assert settings() == {"manager": NOBODY, "secret_file": str(secret)}
    assert settings("--context", "local") == {"data": ".shadowq"}
    assert settings("--data", "here") == {"data": "here"}
    capsys.readouterr()
    assert cli.main(["context", "list"]) == 0
    _, local, live = capsys.readouterr().out.splitlines()
    assert (local.split(maxsplit=1), live.split()) == (["local", "on this machine, in .shadowq"], ["*", "live", NOBODY])
    assert cli.main(["context", "remove", "live"]) == 0
    assert settings() == {"data": ".shadowq"}


def test_the_environment_wins_over_the_chosen_context(monkeypatch: pytest.MonkeyPatch, secret: Path) -> None:
    cli.main(["context", "add", "live", "--manager", "live:1"])
    cli.main(["context", "add", "trial", "--manager", "trial:1"])
    cli.main(["context", "use", "live"])
    monkeypatch.setenv("SHADOWQ_SECRET_FILE", str(secret))
    assert settings() == {"manager": "live:1"}, "a manager's own setting does not change a context"
    monkeypatch.setenv("SHADOWQ_CONTEXT", "trial")
    assert settings() == {"manager": "trial:1"}
    assert settings("--manager", "other:1") == {"manager": "other:1", "secret_file": str(secret)}
    monkeypatch.delenv("SHADOWQ_CONTEXT")
    monkeypatch.setenv("SHADOWQ_MANAGER", "named:1")
    assert settings() == {"manager": "named:1", "secret_file": str(secret)}


def test_the_file_of_contexts_is_private_and_has_no_secret(home: Path, secret: Path) -> None:
    cli.main(["context", "add", "live", "--manager", NOBODY, "--secret-file", str(secret)])
    (path,) = (home / "shadowq").iterdir()
    assert path.stat().st_mode & 0o077 == 0
    assert secret.read_text().strip() not in path.read_text()
    assert json.loads(path.read_text())["named"] == {"live": {"manager": NOBODY, "secret_file": str(secret)}}


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        (["add", "live"], "a context names either a cluster's managers, with --manager, or --data"),
        (["add", "local", "--data", "x"], "local is always the cluster in .shadowq"),
        (["add", "live", "--manager", "x"], "--manager: 'x' is not host:port"),
        (["add", "live", "--manager", NOBODY, "--secret-file", "/nowhere"], "--secret-file: /nowhere cannot be read"),
        (["add", "live", "--data", "x", "--tls-ca", "y"], "--tls-ca requires --manager"),
        (["use", "nowhere"], "there is no context 'nowhere': choose one of local"),
        (["remove", "local"], "local is always there"),
    ],
)
def test_mistakes_show_when_a_context_is_made(
    arguments: list[str], text: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert cli.main(["context", *arguments]) == FAILED
    printed = capsys.readouterr().err
    assert (text in printed, printed.count("\n")) == (True, 1)


def test_a_secret_that_everybody_can_read_is_refused(secret: Path, capsys: pytest.CaptureFixture[str]) -> None:
    secret.chmod(0o644)
    assert cli.main(["context", "add", "live", "--manager", NOBODY, "--secret-file", str(secret)]) == FAILED
    assert f"change that with chmod o= {secret}" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("variables", "arguments", "text"),
    [
        ({}, ["--context", "nowhere"], "there is no context 'nowhere'"),
        ({"SHADOWQ_CONTEXT": "nowhere"}, [], "there is no context 'nowhere'"),
        ({}, ["--manager", NOBODY], "start one, or correct --manager. If they use TLS"),
        ({"SHADOWQ_MANAGER": NOBODY}, [], "start one, or correct SHADOWQ_MANAGER. If they use TLS"),
        ({"SHADOWQ_MANAGER": NOBODY, "SHADOWQ_LINK_TLS_CA": "/nowhere"}, [], "shadowq: SHADOWQ_LINK_TLS_CA: /nowhere"),
        ({"SHADOWQ_MANAGER": NOBODY, "SHADOWQ_CONTEXT": "local"}, [], "unset one of them"),
        ({}, ["--manager", NOBODY, "--data", "x"], "--data and --manager each name a cluster"),
    ],
)
def test_errors_name_what_is_to_be_corrected(
    variables: dict[str, str],
    arguments: list[str],
    text: str,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    assert cli.main(["upgrade", *arguments]) == FAILED
    printed = capsys.readouterr().err
    assert (text in printed, printed.count("\n")) == (True, 1), printed


def test_a_broken_file_of_contexts_is_named(home: Path, capsys: pytest.CaptureFixture[str]) -> None:
    path = home / "shadowq" / "contexts.json"
    path.parent.mkdir(parents=True)
    path.write_text("[")
    assert cli.main(["upgrade"]) == FAILED
    assert f"{path} is not JSON" in capsys.readouterr().err


def test_every_command_for_a_running_cluster_takes_every_cluster() -> None:
    """Only commands that start, stop or harm processes of this machine are for a local cluster alone."""
    local = {"up", "add", "remove", "down", "restart", "kill", "freeze", "resume"}
    own = {"init", "dev", "worker", "node", "manager", "proxy", "migrate", "outbox", "context", "completion"}
    on_files = {f"shadowq drill {action}" for action in ("scenarios", "verify", "repair")}
    on_files |= {f"shadowq backup {action}" for action in ("list", "check", "prune", "etcd-snapshot")}
    for name, command in _commands(program.build_parser()):
        if name not in local | own and command.prog not in on_files:
            assert "--context" in command.format_help(), command.prog


def _commands(parser: Any) -> list[tuple[str, Any]]:
    """The first word and the parser of each command, or of each of its actions."""
    choices = next((action.choices for action in parser._actions if isinstance(action.choices, dict)), {})
    actions = {name: [leaf for _, leaf in _commands(child)] for name, child in choices.items()}
    return [(name, leaf) for name, child in choices.items() for leaf in actions[name] or [child]]
