"""Certificates and an access key, for the benchmarks with TLS and signatures."""

from __future__ import annotations

import copy
import json
import secrets
from pathlib import Path

from benchmarks.harness.spawning import HOST
from shadowq.contrib.sqs_client import Address
from shadowq.net.certificates import client_tls
from shadowq_tools.production.authority import Authority

KEY_EXCHANGE = "prime256v1"
"""Clients ask for P-256. Otherwise the host's OpenSSL would choose, and P-384 costs several times as much."""


class Credentials:
    """New files in ``folder``. The certificate is for ``host``, and of the kind that ``shadowq init`` issues."""

    def __init__(self, folder: Path, host: str = HOST) -> None:
        self.ca, self.certificate, self.key = folder / "ca.crt", folder / "host.crt", folder / "host.key"
        self._authority = Authority(self.ca, renews=False)
        self._authority.certify(self.certificate, host, days=1)
        self.client_tls = client_tls(str(self.ca))
        self.signer = Address((), key="AKIABENCHMARK0000000", secret=secrets.token_hex(20))
        self.access_keys = folder / "keys.json"
        record = {
            "access_key_id": self.signer.key,
            "secret": self.signer.secret,
            "user": "bench",
            "grants": [{"actions": ["*"], "queues": ["*"]}],
        }
        self.access_keys.touch(0o600)
        self.access_keys.write_text(json.dumps([record]), encoding="ascii")

    def of_host(self, host: str) -> Credentials:
        """Returns these credentials with a certificate for another host, from the same authority."""
        other = copy.copy(self)
        other.certificate, other.key = self.ca.with_name(f"{host}.crt"), self.ca.with_name(f"{host}.key")
        self._authority.certify(other.certificate, host, days=1)
        return other

    def manager_settings(self, host: str = HOST) -> list[str]:
        """Clients need TLS and a signature, and all links have mutual TLS."""
        links = [f"link-{one}" for one in self._links(host)]
        return [f"--{one}" for one in (*self._identity(host), *links, "require-auth", f"keys-file={self.access_keys}")]

    def node_settings(self, host: str = HOST) -> list[str]:
        return [f"--{one}" for one in (*self._links(host), f"tls-client-ca={self.ca}")]

    def _links(self, host: str) -> list[str]:
        """The mode "prefer" also admits the benchmark's own probes and admin calls, which have no TLS."""
        return [*self._identity(host), f"tls-ca={self.ca}", "tls-mode=prefer"]

    def _identity(self, host: str) -> list[str]:
        files = self.of_host(host)
        return [f"tls-cert={files.certificate}", f"tls-key={files.key}"]
