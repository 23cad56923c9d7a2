"""``make release``: builds the release that the last commit describes, and tags it. Nothing is pushed or uploaded.

Model: the files of HEAD are written to a temporary directory and built there, so a release has nothing but what is
committed. The wheel is installed into an environment of its own, which must print the version. What is in there is the
software bill of materials.
Invariant: the tag is made last. So a release that fails leaves no tag, and can be repeated.
"""

from __future__ import annotations

import hashlib
import os
import re
import shutil
import subprocess
import sys
import tarfile
import tempfile
import tomllib
import venv
from io import BytesIO
from pathlib import Path
from typing import Final

REPOSITORY: Final = Path(__file__).resolve().parent.parent
FOR_THE_PACKAGE: Final = re.compile(r"<!-- In a checkout -->\n.*?<!-- With the package:\n(.*?)-->\n", re.DOTALL)
"""README.md has two beginnings: one for a checkout, and one, in a comment, for those who install the package."""
RELATIVE_LINK: Final = re.compile(r"!?\[([^\]]+)\]\((?!https?://|#)([^)]+)\)")


class RefusedError(Exception):
    """The message says what is wrong, and what to do."""


def version_to_release(repository: Path) -> str:
    """Raises RefusedError unless the last commit is a release that was not made yet."""
    changed = _git(repository, "status", "--porcelain").splitlines()
    if changed:
        raise RefusedError(f"{len(changed)} files are not committed ({changed[0][3:]}): commit or remove them")
    found = re.search(r'^VERSION = "(.*)"$', (repository / "shadowq" / "version.py").read_text(), re.MULTILINE)
    version = found[1] if found else ""
    if not re.fullmatch(r"\d+\.\d+\.\d+((a|b|rc)\d+)?", version):
        raise RefusedError(f"shadowq/version.py has {version!r}: write the release's version there, such as 0.2.0")
    section = rf"^## \[{re.escape(version)}\] - \d{{4}}-\d\d-\d\d\n+(?!## )\S"
    if not re.search(section, (repository / "CHANGELOG.md").read_text(), re.MULTILINE):
        raise RefusedError(
            f"CHANGELOG.md has no section {version}: write what is new below ## [{version}] - YYYY-MM-DD"
        )
    if _git(repository, "tag", "--list", f"v{version}"):
        raise RefusedError(f"there is a tag v{version} already: raise the version, or delete the tag if nobody has it")
    return version


def description(readme: str, source: str) -> str:
    """README.md for the package's page on PyPI, where relative links lead nowhere.

    ``source``: the URL of the release's files; "" if there is none. Then texts stay, without their links.
    """
    text, replaced = FOR_THE_PACKAGE.subn(lambda found: str(found[1]), readme)
    if replaced != 1:
        raise RefusedError("README.md: there must be one part between the comments that tools/release.py looks for")
    return RELATIVE_LINK.sub(rf"[\1]({source}/\2)" if source else r"\1", text)


def main() -> None:
    version = version_to_release(REPOSITORY)
    files = REPOSITORY / "dist" / version
    shutil.rmtree(files, ignore_errors=True)
    files.mkdir(parents=True)
    with tempfile.TemporaryDirectory() as folder:
        tree = Path(folder) / "tree"
        _write_head(tree)
        home = _home(tree)
        readme = tree / "README.md"
        readme.write_text(description(readme.read_text(), f"{home}/blob/v{version}" if home else ""))
        for project in (tree, tree / "client"):
            _run(sys.executable, "-m", "build", "--outdir", files, project)
        _run(sys.executable, "-m", "twine", "check", "--strict", *files.iterdir())
        _describe_parts(version, files, Path(folder) / "installed", tree / "pyproject.toml")
    built = sorted(files.iterdir())
    sums = [f"{hashlib.sha256(file.read_bytes()).hexdigest()}  {file.name}\n" for file in built]
    (files / "SHA256SUMS").write_text("".join(sums))
    _git(REPOSITORY, "tag", "--annotate", f"v{version}", "--message", f"ShadowQ {version}")
    print(_next_steps(version, files, home))


def _write_head(tree: Path) -> None:
    archive = subprocess.run(["git", "archive", "HEAD"], cwd=REPOSITORY, check=True, capture_output=True).stdout
    with tarfile.open(fileobj=BytesIO(archive)) as files:
        files.extractall(tree, filter="data")


def _home(tree: Path) -> str:
    """Where people find the source, "" if pyproject.toml does not say."""
    project = tomllib.loads((tree / "pyproject.toml").read_text())["project"]
    return str(project.get("urls", {}).get("Source", "")).rstrip("/")


def _describe_parts(version: str, files: Path, environment: Path, project: Path) -> None:
    """Installs the wheel alone, tries it, and lists all packages that came with it."""
    venv.create(environment)
    (wheel,) = files.glob("shadowq-*.whl")
    python = environment / "bin" / "python"
    _run(sys.executable, "-m", "pip", "--python", python, "install", "--quiet", wheel)
    alone = {name: value for name, value in os.environ.items() if not name.startswith("PYTHON")}
    command = [str(environment / "bin" / "shadowq"), "--version"]
    tried = subprocess.run(command, check=False, cwd=environment, capture_output=True, text=True, env=alone)
    if tried.stdout != f"shadowq {version}\n":
        raise RefusedError(f"the installed wheel does not print its version: {tried.stdout}{tried.stderr}")
    bill = files / f"shadowq-{version}.cdx.json"
    options = ("--output-reproducible", "--pyproject", project, "--output-file", bill)
    _run(sys.executable, "-m", "cyclonedx_py", "environment", *options, python)


def _next_steps(version: str, files: Path, home: str) -> str:
    place = files.relative_to(REPOSITORY)
    commit = _git(REPOSITORY, "rev-parse", "HEAD")
    steps = [
        f"publish the tag: git push origin v{version}",
        f"upload the packages: .venv-release/bin/twine upload {place}/*.whl {place}/*.tar.gz",
        f"put all files of {place} beside the release notes, which are in CHANGELOG.md",
        f"in the next commit, write {commit} into tests/releases.toml, the next version into shadowq/version.py, "
        "and a section [Unreleased] into CHANGELOG.md",
        "record what it offers: python -m tests.integration.surfaces",
    ]
    if not home:
        steps.insert(
            0, "no links are on the package's page: to have them, name Source in [project.urls] of pyproject.toml"
        )
    return "\n".join(
        [f"\n{place} has ShadowQ {version}, and the last commit has the tag v{version}. Next:"]
        + [f"- {step}" for step in steps]
    )


def _git(repository: Path, *arguments: str) -> str:
    done = subprocess.run(["git", *arguments], cwd=repository, check=True, capture_output=True, text=True)
    return done.stdout.strip("\n")


def _run(*command: str | Path) -> None:
    """Files get the time of the commit, so that the same commit gives the same files."""
    committed = _git(REPOSITORY, "log", "-1", "--format=%ct")
    subprocess.run(command, check=True, env={**os.environ, "SOURCE_DATE_EPOCH": committed})


if __name__ == "__main__":
    try:
        main()
    except RefusedError as error:
        sys.exit(f"release: {error}")
    except subprocess.CalledProcessError as error:
        sys.exit(f"release: {error}: mend that, and repeat make release")
