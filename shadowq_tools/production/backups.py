"""The files with which a host makes scheduled backups.

Model: every host has the same timer, and ``shadowq backup run`` lets one of them work. It runs as a user of its own, so
that managers and nodes can read neither the key of the backups nor the credentials that could delete them.
"""

import configparser
import re
from contextlib import suppress
from pathlib import Path
from typing import Final

from shadowq.protocol.errors import ConfigError
from shadowq.text.text_files import read_bytes, read_text
from shadowq_tools.production.cluster import Cluster
from shadowq_tools.production.files import variables, write
from shadowq_tools.production.rendering import TEMPLATES, render

KEY: Final = "backup.key"
CREDENTIALS: Final = "s3-credentials"
STAGGER_S: Final = 40
"""Between the timers of two hosts, which fire every five minutes. Two runs that begin together may both give way."""
_FROM_ETC: Final = ("secret", "ca.crt", "host.crt", "host.key", "etcd-ca.crt", "etcd.crt", "etcd.key")


def read_credentials(file: Path) -> str:
    """With the parser that boto3 uses, which keeps quotes and comments in a value. Raises ConfigError, OSError."""
    text, parser = read_text(file), configparser.RawConfigParser()
    with suppress(configparser.Error):  # its messages would quote the secret
        parser.read_string(text)
        values = parser.items("default")
        if values and not any(re.search(r"^$|^[\"']|\s[#;]", value) for _, value in values):
            return text
    raise ConfigError(
        f"{file} must have the line [default], and under it lines such as aws_access_key_id = AKIA..., "
        'without quotes or comments behind them: see "Backups" in docs/init.md'
    )


def check_lasting(credentials: Path) -> None:
    """Raises ConfigError, OSError."""
    if re.search(r"^\s*aws_(session|security)_token\b", read_text(credentials), re.MULTILINE | re.IGNORECASE):
        raise ConfigError(
            f"{credentials} has a session token, and backups would stop when it expires: "
            "give an access key without one, or leave out --s3-credentials and use the hosts' instance role"
        )


def write_backups(folder: Path, cluster: Cluster, host: str, credentials: str) -> None:
    """Call it after the host's etc/ is written. Raises OSError, TextFileError."""
    target, hosts = folder / "hosts" / host, list(cluster.hosts.values())
    write(target / "backups" / KEY, read_bytes(folder / KEY))  # unchanged, since older repositories took its bytes
    for name in _FROM_ETC:
        write(target / "backups" / name, read_text(target / "etc" / name))
    write(target / "backups" / CREDENTIALS, credentials)
    etcd = ",".join(f"https://{other}:2379" for other in hosts)
    settings = variables(MANAGERS=cluster.link_addresses(), ETCD=etcd, PLACE_REGION=cluster.place_region)
    write(target / "backups/settings.env", settings)
    write(target / "backups/place", cluster.backups + "\n")
    write(target / "shadowq-backups", (TEMPLATES / "shadowq-backups").read_bytes())

    minute, second = divmod(STAGGER_S * hosts.index(host), 60)
    write(target / "shadowq-autobackup.timer", render("shadowq-autobackup.timer", minute=minute, second=second))
    directory = cluster.backups if cluster.backups.startswith("/") else ""
    writable = directory and f"-{directory}"  # if it is missing, the run must still run, to report that
    unit = render("shadowq-autobackup.service", mounts=_mount_units(directory), writable=writable)
    write(target / "shadowq-autobackup.service", unit + render("build-first.service"))


def _mount_units(directory: str) -> str:
    """The units that may mount it. WantsMountsFor= would find them, but only from systemd 256 on."""
    parts = [re.sub(r"[^\w.]", lambda found: f"\\x{ord(found[0]):02x}", part) for part in Path(directory).parts[1:]]
    return " ".join("-".join(parts[:count]) + ".mount" for count in range(1, len(parts) + 1))
