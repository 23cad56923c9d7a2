"""This code opens the encrypted stores of each release, and keeps what that release's ``shadowq init`` has written."""

from __future__ import annotations

import subprocess
from contextlib import closing
from pathlib import Path

import pytest
from cryptography import x509

from shadowq_tools.cli import main
from shadowq_tools.drills.workload import make_client
from shadowq_tools.local_cluster.cluster import LocalCluster
from tests.drills.test_rolling_upgrade import MixedCommands
from tests.integration.test_releases import needs_history
from tests.integration.test_upgrade import bodies, receive
from tests.releases import python_of, unpack, with_commits

RELEASES = with_commits()[[one.version for one in with_commits()].index("0.4.0") :]
"""Earlier ones encrypt nothing, and have no ``init``."""
pytestmark = [pytest.mark.slow, needs_history, pytest.mark.parametrize("former", RELEASES, ids=lambda one: one.version)]


class EncryptingCommands(MixedCommands):
    def node(self, state, member, data_dir):
        return [*super().node(state, member, data_dir), f"--encryption-key-file={data_dir.parent / 'key'}"]


def contents(folder: Path) -> dict[Path, bytes]:
    return {file: file.read_bytes() for file in folder.rglob("*") if file.is_file()}


def test_an_encrypted_store_opens(former, tmp_path):
    (tmp_path / "key").write_text("5f" * 32)
    commands, sent = EncryptingCommands(former, tmp_path / "tree"), ["SECRET", "SECRET" * 30_000]
    cluster = LocalCluster(tmp_path / "data", regions=["here"], port=0, commands=commands)
    with cluster, closing(make_client(cluster.endpoints["here"])) as sqs:
        url = sqs.create_queue(QueueName="orders")["QueueUrl"]
        for body in sent:
            sqs.send_message(QueueUrl=url, MessageBody=body)
    assert {b"SECRET" in data for data in contents(cluster.data_dir / "node-here").values()} == {False}
    commands.all_new = True
    with cluster, closing(make_client(cluster.endpoints["here"])) as sqs:
        assert bodies(receive(sqs, url)) == sent


def test_init_keeps_the_secrets_and_authorities_and_renews_short_certificates(former, tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    unpack(former.commit, tree := tmp_path / "tree")
    init, hosts = ["init", str(live := tmp_path / "live")], ["a=10.0.0.1", "b=10.0.0.2", "c=10.0.0.3"]
    is_early = former.cluster_version <= 5  # Its init needs no choice of backups, and its certificates last a year.
    options = ["--no-dns-check", *([] if is_early else ["--no-backups"])]
    subprocess.run([*python_of(tree), "-m", "distribution_manager", *init, *hosts, *options], check=True)
    kept = {file: data for file, data in contents(live).items() if file.suffix in {"", ".key", ".crt"}}
    kept = {file: data for file, data in kept.items() if not data.startswith(b"#!")}  # Scripts follow the release.
    assert {"secret", "ca.key", "host.crt"} <= {file.name for file in kept}
    assert main([*init, "--no-dns-check"]) == 0
    now = contents(live)
    changed = {file for file, data in kept.items() if now[file] != data}
    assert changed == {file for file in kept if is_early and file.suffix == ".crt" and not file.stem.endswith("ca")}
    for file in changed:
        before, after = (x509.load_pem_x509_certificate(one[file]) for one in (kept, now))
        assert (after.issuer, after.public_key()) == (before.issuer, before.public_key())
        assert after.not_valid_after_utc > before.not_valid_after_utc
    assert main([*init, "--no-dns-check"]) == 0
    assert {file: now[file] for file in kept}.items() <= contents(live).items()
