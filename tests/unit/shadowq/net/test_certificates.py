"""Renewed certificates come into use without a new context, and their ends are metrics."""

from __future__ import annotations

import datetime
import ssl
from functools import partial
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from cryptography.x509.oid import NameOID
from prometheus_client import CollectorRegistry

from shadowq.net.certificates import Certificates, client_tls, server_tls
from shadowq.net.watched_files import WatchedFiles
from shadowq.protocol.errors import ConfigError


def certify(directory: Path, end: datetime.datetime, name: str = "node") -> None:
    """Makes ``NAME.pem``, which is its own authority, and ``NAME.key``."""
    key = ec.generate_private_key(ec.SECP256R1())
    subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])
    certificate = (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(subject)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(end - datetime.timedelta(days=9))
        .not_valid_after(end)
        .add_extension(x509.SubjectAlternativeName([x509.DNSName("localhost")]), critical=False)
        .sign(key, SHA256())
    )
    (directory / f"{name}.key").write_bytes(
        key.private_bytes(Encoding.PEM, PrivateFormat.TraditionalOpenSSL, NoEncryption())
    )
    (directory / f"{name}.pem").write_bytes(certificate.public_bytes(Encoding.PEM))


def shown_by(server: ssl.SSLContext, trusted: Path) -> bytes | None:
    """The certificate that a client gets in a handshake in memory."""
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    client = client_tls(str(trusted)).wrap_bio(to_client, to_server, server_hostname="localhost")
    accepting = server.wrap_bio(to_server, to_client, server_side=True)
    for side in (client, accepting, client):
        try:
            side.do_handshake()
        except ssl.SSLWantReadError:
            continue
    return client.getpeercert(binary_form=True)


def test_a_renewed_certificate_comes_into_use_with_its_end(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    now = datetime.datetime.now(datetime.UTC).replace(microsecond=0)
    first_end, second_end = now + datetime.timedelta(days=1), now + datetime.timedelta(days=5)
    cert, key = tmp_path / "node.pem", tmp_path / "node.key"
    certify(tmp_path, first_end)
    files = WatchedFiles()
    certificates = Certificates(files)
    registry = CollectorRegistry()
    registry.register(certificates)
    context = certificates.add("tls-cert", partial(server_tls, str(cert), str(key)), cert, key)

    def end_s() -> float | None:
        name = "shadowq_certificate_expiration_timestamp_seconds"
        return registry.get_sample_value(name, {"file": str(cert)})

    before = shown_by(context, cert)
    assert before is not None
    assert end_s() == first_end.timestamp()

    old_cert, old_key = cert.read_bytes(), key.read_bytes()
    certify(tmp_path, second_end)
    new_key = key.read_bytes()
    key.write_bytes(old_key)
    files.reload_changed()
    assert f"{cert} {key} cannot be used" in caplog.text
    assert end_s() == first_end.timestamp(), "it is the end of the certificate in use"

    key.write_bytes(new_key)
    files.reload_changed()
    assert shown_by(context, cert) not in {None, before}
    assert end_s() == second_end.timestamp()

    # the authority's end counts, too, and the earliest of several certificates
    ca = tmp_path / "ca.pem"
    ca.write_bytes(cert.read_bytes() + old_cert)
    certificates.add("link-tls-cert", partial(client_tls, str(ca), str(cert), str(key)), cert, key, ca)
    sample = registry.get_sample_value("shadowq_certificate_expiration_timestamp_seconds", {"file": str(ca)})
    assert sample == first_end.timestamp()


def test_missing_files_are_refused_by_their_setting(tmp_path: Path) -> None:
    path = tmp_path / "missing.pem"
    with pytest.raises(ConfigError, match=r"^tls-cert: .*missing.pem .* cannot be used: "):
        Certificates(WatchedFiles()).add("tls-cert", partial(server_tls, str(path), str(path)), path, path)


@pytest.mark.parametrize("listens", [True, False], ids=["listening", "connecting"])
@pytest.mark.parametrize("fault", ["expired", "of another authority", "with another key"])
def test_a_certificate_that_others_would_refuse_is_not_loaded(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, fault: str, listens: bool
) -> None:
    now = datetime.datetime.now(datetime.UTC)
    tomorrow, yesterday = now + datetime.timedelta(days=1), now - datetime.timedelta(days=1)
    cert, key, ca = (tmp_path / name for name in ("node.pem", "node.key", "ca.pem"))
    certify(tmp_path, tomorrow)
    ca.write_bytes(cert.read_bytes())
    paths = [str(cert), str(key), str(ca)]
    make = partial(server_tls, *paths) if listens else partial(client_tls, paths[2], *paths[:2])
    files = WatchedFiles()
    context = Certificates(files).add("tls-cert", make, cert, key, ca)
    registry = CollectorRegistry()
    registry.register(files)

    certify(tmp_path, yesterday if fault == "expired" else tomorrow)
    if fault == "expired":
        ca.write_bytes(cert.read_bytes())
    elif fault == "with another key":
        ca.write_bytes(cert.read_bytes())
        certify(tmp_path, tomorrow, "other")
        key.write_bytes((tmp_path / "other.key").read_bytes())
    files.reload_changed()
    reason = {"expired": "certificate has expired", "with another key": "key values mismatch"}
    (line,) = caplog.messages
    assert "tls-cert: reload failed, using nothing new from it" in line
    assert str(cert) in line
    assert reason.get(fault, "certificate verify failed: self-signed certificate") in line
    assert registry.get_sample_value("shadowq_files_refused") == 1
    assert context.cert_store_stats()["x509"] == 1, "nor is its authority"

    certify(tmp_path, tomorrow)
    ca.write_bytes(cert.read_bytes())
    files.reload_changed()
    assert registry.get_sample_value("shadowq_files_refused") == 0


def test_a_process_whose_peers_have_other_authorities_gets_new_certificates(tmp_path: Path) -> None:
    """As a single manager, whose authority only its nodes know."""
    tomorrow = datetime.datetime.now(datetime.UTC) + datetime.timedelta(days=1)
    cert, key, ca = (tmp_path / name for name in ("manager.pem", "manager.key", "nodes.pem"))
    certify(tmp_path, tomorrow, "manager")
    certify(tmp_path, tomorrow, "nodes")
    files = WatchedFiles()
    make = partial(server_tls, str(cert), str(key), str(ca))
    context = Certificates(files).add("link-tls-cert", make, cert, key, ca)
    before = shown_by(context, cert)
    certify(tmp_path, tomorrow, "manager")
    files.reload_changed()
    assert shown_by(context, cert) not in {None, before}
