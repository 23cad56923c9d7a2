"""Certificates and an access key, for the comparison with TLS."""

from __future__ import annotations

import json
import secrets
from pathlib import Path

from benchmarks.spawning import HOST
from shadowq.contrib.sqs_client import Address
from shadowq.net.certificates import client_tls
from shadowq_tools.production.authority import Authority


class Credentials:
    """New files in ``folder``. The certificate is for ``host``, and of the kind that ``shadowq init`` issues."""

    def __init__(self, folder: Path, host: str = HOST) -> None:
        self.ca, self.certificate, self.key = folder / "ca.crt", folder / "host.crt", folder / "host.key"
        Authority(self.ca, days=1, renews=False).certify(self.certificate, host)
        self.client_tls = client_tls(str(self.ca))
        self.signer = Address((), key="AKIABENCHMARK0000000", secret=secrets.token_hex(20))
        self.access_keys = folder / "keys.json"
        record = {"access_key_id": self.signer.key, "secret": self.signer.secret, "user": "bench"}
        self.access_keys.touch(0o600)
        self.access_keys.write_text(json.dumps([record]), encoding="ascii")
