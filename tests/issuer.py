"""An OpenID Connect issuer whose tokens look like those of Kubernetes. In a ``with`` block, it serves on loopback."""

from __future__ import annotations

import json
import secrets
import ssl
import threading
import time
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any

import jwt
from cryptography.hazmat.primitives.asymmetric import ec, rsa

from tests.certificates import certify, make_authority

SUBJECT = "system:serviceaccount:shop:billing"
ROLE_ARN = "arn:aws:iam::000000000000:role/billing"


class LocalIssuer:
    """``tls``: a folder for its certificates. ``broken``: status and body of every answer, if set."""

    def __init__(self, algorithm: str = "ES256", tls: Path | None = None) -> None:
        self.url = "https://127.0.0.1"
        self.broken: tuple[int, bytes] | None = None
        self.requests = 0
        self._algorithm = algorithm
        self._tls = tls
        self.rotate()

    def rotate(self) -> None:
        self.key_id, by_rsa = secrets.token_hex(4), self._algorithm == "RS256"
        self._key = rsa.generate_private_key(65537, 2048) if by_rsa else ec.generate_private_key(ec.SECP256R1())

    def jwks(self) -> dict[str, Any]:
        key = jwt.get_algorithm_by_name(self._algorithm).to_jwk(self._key.public_key(), as_dict=True)
        return {"keys": [key | {"kid": self.key_id, "alg": self._algorithm, "use": "sig"}]}

    def claims(self) -> dict[str, Any]:
        now_s = int(time.time())
        return {"iss": self.url, "sub": SUBJECT, "aud": ["shadowq"], "iat": now_s, "nbf": now_s, "exp": now_s + 3600}

    def token(self, kid: str = "", **changes: object) -> str:
        claims = {name: value for name, value in (self.claims() | changes).items() if value is not None}
        private = jwt.get_algorithm_by_name(self._algorithm).to_jwk(self._key, as_dict=True)
        return jwt.encode(claims, jwt.PyJWK(private, self._algorithm), self._algorithm, {"kid": kid or self.key_id})

    def roles(self, *, inline: bool = False, **changes: object) -> dict[str, Any]:
        """A roles file with one role."""
        issuer = {"url": self.url, "audience": "shadowq"}
        issuer |= {"jwks": self.jwks()} if inline else {}
        issuer |= {"ca_file": str(self._tls / "ca.pem")} if self._tls else {}
        role = {"name": "billing", "issuers": [self.url], "subjects": ["system:serviceaccount:shop:*"]}
        return {
            "issuers": [issuer],
            "roles": [role | {"grants": [{"actions": ["*"], "queues": ["invoices*"]}]} | changes],
        }

    def __enter__(self) -> LocalIssuer:
        issuer = self

        class Handler(BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                issuer.requests += 1
                discovery = {"issuer": issuer.url, "jwks_uri": f"{issuer.url}/jwks"}
                pages = {"/.well-known/openid-configuration": discovery, "/jwks": issuer.jwks()}
                status, body = issuer.broken or (200, json.dumps(pages[self.path]).encode())
                self.send_response(status)
                self.send_header("Content-Length", str(len(body)))
                self.end_headers()
                self.wfile.write(body)

        self._server = HTTPServer(("127.0.0.1", 0), Handler)
        if self._tls:
            make_authority(self._tls)
            certify(self._tls, "issuer")
            context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
            context.load_cert_chain(self._tls / "issuer.pem", self._tls / "issuer.key")
            self._server.socket = context.wrap_socket(self._server.socket, server_side=True)
        self.url = f"{'https' if self._tls else 'http'}://127.0.0.1:{self._server.server_port}"
        threading.Thread(target=self._server.serve_forever, args=(0.01,), daemon=True).start()
        return self

    def fall_silent(self) -> None:
        """Connections are still made, but get no answer."""
        self._server.shutdown()

    def __exit__(self, *_: object) -> None:
        self._server.shutdown()
        self._server.server_close()
