"""What empty machines are made of: Debian's roots, and the packages that apt and pip find there.

Model: each part of the cache is made once, and again when what it is made from changes. Delete the cache to get
Debian's newest packages.
"""

from __future__ import annotations

import fcntl
import hashlib
import os
import shutil
import subprocess
import sys
import tempfile
import tomllib
from collections.abc import Callable
from email.utils import formatdate
from functools import partial
from pathlib import Path

import pip

from tests.deployment.machines import run

ROOT = Path(__file__).parents[2]
RELEASES = ("bookworm", "trixie")
"""The oldest is first."""
IMAGE = (
    "systemd,systemd-sysv,dbus,openssh-server,openssh-client,sudo,iproute2,ca-certificates,python3,procps,needrestart"
)
"""What a cloud image has."""
PACKAGES = (
    "etcd-server",
    "etcd-client",
    "python3-venv",
    "curl",
    "prometheus",
    "prometheus-alertmanager",
    "openssl",
    "faketime",
)
"""What apt can install."""
EXTRAS = ("sqs", "s3", "drill")
PYTHON = Path(sys.base_prefix).resolve()
"""Debian's Python is too old, so machines also get the one that runs the tests, at the same path."""
IS_PYTHON_PORTABLE = PYTHON.parts[1] not in {"usr", "root", "home"}
NOT_PORTABLE = "machines need this Python in a directory of its own outside /usr and home directories"
VERSIONS = ("0.4.0", "0.5.0", "0.6.0")
"""The releases of ShadowQ that pip can install, besides this code."""
ON_DEBIANS_PYTHON = ("0.4.0", "0.5.0")


def fill(cache: Path) -> None:
    """Afterwards the cache has roots/RELEASE, and given/ with an apt repository for each release and the wheels."""
    cache.mkdir(parents=True, exist_ok=True)
    with (cache / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        roots = [cache / "roots" / release for release in RELEASES]
        for count, root in enumerate(roots, 1):
            _once(root, IMAGE, _make_root)
            _once(cache / "given" / root.name, (IMAGE, PACKAGES), partial(_make_repository, roots[:count]))
        needs = _python_needs()
        _once(cache / "given/wheels", (RELEASES, sys.version, needs), partial(_make_wheels, roots, needs))
        (cache / "given").chmod(0o755)


def _once(folder: Path, inputs: object, make: Callable[[Path], None]) -> None:
    stamp = folder.with_suffix(".inputs")
    if stamp.exists() and stamp.read_text() == repr(inputs):
        return
    stamp.unlink(missing_ok=True)
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(parents=True)
    folder.chmod(0o755)
    make(folder)
    stamp.write_text(repr(inputs))


def _make_root(root: Path) -> None:
    # With mounts of its own, a run that is killed leaves none in the cache.
    run("unshare", "--mount", "mmdebstrap", "--variant=minbase", f"--include={IMAGE}", root.name, str(root))


def _make_repository(roots: list[Path], folder: Path) -> None:
    """It is for the release of the last root, and has what each of the roots needs to be upgraded to that."""
    with tempfile.TemporaryDirectory() as name:
        apt = Path(name)
        for part in ("etc/apt/apt.conf.d", "etc/apt/preferences.d", "var/lib/apt/lists", "var/cache/apt/archives"):
            (apt / part).mkdir(parents=True)
        shutil.copy(roots[-1] / "etc/apt/sources.list", apt / "etc/apt")
        trusted = f'Dir::Etc::TrustedParts "{roots[-1]}/etc/apt/trusted.gpg.d";'
        (apt / "config").write_text(f'Dir "{apt}"; APT::Sandbox::User "root"; {trusted}\n')
        get = ["env", f"APT_CONFIG={apt / 'config'}", "apt-get", "--yes", "--no-install-recommends", "--download-only"]
        for root in roots:
            status = ["-o", f"Dir::State::status={root}/var/lib/dpkg/status", "-o", "Debug::NoLocking=1"]
            if root == roots[0]:
                run(*get[:3], *status, "--error-on=any", "update")
            run(*get, *status, "full-upgrade", *PACKAGES)
        entries = []
        for file in (apt / "var/cache/apt/archives").glob("*.deb"):
            deb = Path(shutil.move(file, folder / file.name.replace("%3a", "-")))
            fields = run("dpkg-deb", "--field", str(deb))
            entries.append(f"{fields}Filename: {deb.name}\nSize: {deb.stat().st_size}\nSHA256: {_digest(deb)}\n")
    index = folder / "Packages"
    index.write_text("\n".join(entries))
    listed = f"SHA256:\n {_digest(index)} {index.stat().st_size} Packages\n"
    (folder / "Release").write_text(f"Date: {formatdate(0, usegmt=True)}\n{listed}")


def _digest(file: Path) -> str:
    return hashlib.sha256(file.read_bytes()).hexdigest()


def _python_needs() -> list[tuple[str, str]]:
    """Each is a file of requirements with its file of constraints. The first is for this code."""
    releases = tomllib.loads((ROOT / "tests/releases.toml").read_text())["releases"]
    files = ("pyproject.toml", "shadowq/constraints.txt")
    trees = [[(ROOT / file).read_text() for file in files]]
    commits = [release["commit"] for release in releases if release["version"] in VERSIONS]
    trees += [[run("git", "-C", str(ROOT), "show", f"{commit}:{file}") for file in files] for commit in commits]
    needs = []
    for text, constraints in trees:
        project = tomllib.loads(text)
        wanted = {*project["project"]["dependencies"], *project["build-system"]["requires"]}
        wanted.update(*(project["project"]["optional-dependencies"][extra] for extra in EXTRAS))
        needs.append(("\n".join(sorted(wanted)), constraints))
    return needs


def _make_wheels(roots: list[Path], needs: list[tuple[str, str]], folder: Path) -> None:
    """Some former releases run on Debian's Python. For them, pip runs with each root's /usr and this network."""
    wheel = ["-E", "-m", "pip", "wheel", "--quiet", f"--wheel-dir={folder}", "-r", "requirements", "-c", "constraints"]
    with tempfile.TemporaryDirectory() as work:
        shutil.copytree(os.path.dirname(pip.__file__), Path(work, "pip"))
        for version, (requirements, constraints) in zip(("", *VERSIONS), needs, strict=True):
            Path(work, "requirements").write_text(requirements)
            Path(work, "constraints").write_text(constraints)
            subprocess.run([sys.executable, *wheel], cwd=work, check=True)
            for root in roots if version in ON_DEBIANS_PYTHON else ():
                enter = ["unshare", "--mount", "sh", "-c", 'mount --bind -r "$0/usr" /usr && exec "$@"', str(root)]
                subprocess.run([*enter, "/usr/bin/python3", *wheel], cwd=work, check=True)
