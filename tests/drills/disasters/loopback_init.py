"""``shadowq init`` for the machines of site.py: its files get their ports, and its scripts their folders."""

from __future__ import annotations

import json
import os
import re
import sys
from pathlib import Path

from shadowq_tools import cli
from shadowq_tools.cli import init
from shadowq_tools.production import authority, directory, files, rendering

PORTS = json.loads(os.environ["PORTS"])


def with_ports(text: str) -> str:
    return re.sub(f"(?<=[:=])({'|'.join(PORTS)})", lambda found: str(PORTS[found[0]]), text)


def write(path: Path, content: str | bytes) -> None:
    text = content if isinstance(content, str) else content.decode()
    if path.suffix == ".sh":
        text = re.sub("/(etc|opt|usr/local|var/lib)/", r"$MACHINE\g<0>", text)
    files.write(path, with_ports(text))


names = authority.alternative_names
# etcd checks a peer's certificate against the address that it calls from.
authority.alternative_names = lambda name: names(name) + names("127.0.0.1")
init.link_addresses = lambda hosts: with_ports(rendering.link_addresses(hosts))
directory.write = write
sys.exit(cli.main(["init", *sys.argv[1:]]))
