"""The secret that managers and nodes share, and how it is changed without a refused request."""

from __future__ import annotations

import itertools
from pathlib import Path

import pytest

from shadowq.net.cluster_secret import ClusterSecret

OLD, NEW = "old-old-old-old-", "new-new-new-new-"


def test_only_the_exact_secret_is_accepted() -> None:
    secret = ClusterSecret("s3cret")
    assert secret.accepts(secret.headers["Authorization"])
    for given in ("", "s3cret", "Bearer ", "Bearer s3cre", "Bearer s3crets", "bearer s3cret", "Bearer s3cret\udcff"):
        assert not secret.accepts(given)


def test_without_a_secret_everybody_is_accepted() -> None:
    assert ClusterSecret().headers == {}
    assert ClusterSecret().accepts("")
    assert ClusterSecret().accepts("Bearer whatever")


def test_no_step_of_a_rotation_refuses_a_process_that_is_one_step_behind(tmp_path: Path) -> None:
    path = tmp_path / "secret"
    steps = []
    for text in (f"{OLD}\n", f"{OLD}\n{NEW}\n", f"{NEW}\r\n\n  {OLD}", NEW):
        path.write_text(text)
        steps.append(ClusterSecret.read(path))
    for one, next_one in itertools.pairwise(steps):
        assert one.accepts(next_one.headers["Authorization"])
        assert next_one.accepts(one.headers["Authorization"])
    assert steps[-1].headers == {"Authorization": f"Bearer {NEW}"}
    assert not steps[-1].accepts(f"Bearer {OLD}")


@pytest.mark.parametrize(
    ("content", "problem"),
    [
        (b"", "has 0 secrets"),
        (b" \n\n", "has 0 secrets"),
        (b"abc\n", "a secret of 3 bytes, and 16 are needed"),
        (f"{OLD}\nabc".encode(), "a secret of 3 bytes"),
        (f"{OLD}\n{OLD}\n{OLD}".encode(), "has 3 secrets"),
        (b"\xff" * 20, "not printable ASCII"),
        ("sécret sécret sécret".encode(), "not printable ASCII"),
        (b"a\x01" * 20, "not printable ASCII"),
    ],
)
def test_an_unusable_file_changes_nothing_and_the_message_helps(tmp_path: Path, content: bytes, problem: str) -> None:
    path = tmp_path / "secret"
    path.write_bytes(content)
    secret = ClusterSecret(OLD)
    with pytest.raises(ValueError, match=problem) as raised:
        secret.load(path)
    assert "openssl rand -hex 32" in str(raised.value)
    assert OLD not in str(raised.value)
    assert secret.accepts(f"Bearer {OLD}")


def test_a_secret_that_looks_like_a_comment_gets_a_warning(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    (path := tmp_path / "secret").write_text(f"# {OLD}\n{NEW}")
    assert ClusterSecret.read(path).accepts(f"Bearer # {OLD}")
    assert "begins with #" in caplog.text
    assert OLD not in caplog.text
