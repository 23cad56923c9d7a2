"""``shadowq init`` for the machines of site.py: its files get their ports, and its scripts their folders."""

from __future__ import annotations

import json
import os
import re
import sys
from pathlib import Path

from shadowq_tools import cli
from shadowq_tools.production import backups, directory, files
from shadowq_tools.production.cluster import Cluster

PORTS = json.loads(os.environ["PORTS"])


def with_ports(text: str) -> str:
    return re.sub(f"(?<=[:=])({'|'.join(PORTS)})\\b", lambda found: str(PORTS[found[0]]), text)


def write(path: Path, content: str | bytes) -> None:
    if path.suffix == ".pyz":
        return files.write(path, content)
    text = content if isinstance(content, str) else content.decode()
    if "hosts" in path.parts and (path.suffix == ".sh" or text.startswith("#!")):
        text = re.sub(r"(?<!\w)/(etc|opt|usr/local|var/lib)/", r"$MACHINE\g<0>", text)
    return files.write(path, with_ports(text))


addresses = Cluster.link_addresses
Cluster.link_addresses = lambda cluster: with_ports(addresses(cluster))
directory.write = backups.write = write
sys.exit(cli.main(["init", *sys.argv[1:]]))
