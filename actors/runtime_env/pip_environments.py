"""Builds the virtual environment for a runtime_env's packages, once per machine.

An environment is stored in the user's cache under the hash of its requirements. It is layered on
top of the node's own packages, which it never changes. A lock makes other workers wait while one
installs.
"""

import contextlib
import fcntl
import hashlib
import json
import os
import re
import shutil
import site
import subprocess
import sys
import sysconfig
import tempfile
import time
from collections.abc import Mapping
from importlib import metadata, util
from pathlib import Path
from typing import Any

from zray.errors import RuntimeEnvSetupError
from zray.host import installation
from zray.host.archives import unpack
from zray.host.requirements import ROOT_URL, LocalPath
from zray.protocol import knobs
from zray.protocol.runtime_env import INSTALLERS, LocalFiles, parse_files_name

from .early_files import read_early
from .file_cache import building
from .setup_output import tail_of

_PLAIN = re.compile(r"([A-Za-z0-9][A-Za-z0-9._-]*)(?:==([A-Za-z0-9.+!]+))?")
_COMPLETE = "complete"
"""A marker file that is written last."""
PROBE = "from zray.actors.process import bootstrap; bootstrap.import_everything()"
"""A program that fails in any interpreter in which a worker could not start."""
_UNUSED_S = knobs.rebuilds(30 * 24 * 3600.0)
"""An environment that no worker uses is removed this long after the last one has started in it."""


class VirtualEnvironment:
    """One virtual environment.

    Args:
        parts: the parsed runtime_env.
        directory: the node's directory.
    """

    def __init__(self, parts: Mapping[str, Any], directory: str) -> None:
        self._installer = next(name for name in INSTALLERS if name in parts)
        self._options: Mapping[str, Any] = parts[self._installer]
        self._directory = directory
        self._cache_dir = cache_dir = cache_directory(directory)
        self._local = {name: LocalFiles(*at) for name, at in self._options.get("local", {}).items()}
        # The hash of an archive is the same in every job; the objects that hold it are not.
        hashes = {
            name: [
                each.path,
                parse_files_name(each.archive)[0] if each.archive else each.fingerprint,
            ]
            for name, each in self._local.items()
        }
        hashed = [sys.prefix, sys.version, self._installer, {**self._options, "local": hashes}]
        digest = hashlib.blake2b(json.dumps(hashed, sort_keys=True).encode(), digest_size=16)
        self._path = os.path.join(cache_dir, digest.hexdigest())
        self.python = os.path.join(self._path, "bin", "python")

    def acquire(self, limit_s: float) -> int:
        """Build the environment if needed; return the descriptor of the lock that keeps it.

        Raises RuntimeEnvSetupError with the installer's output.
        """
        os.makedirs(self._cache_dir, mode=0o700, exist_ok=True)
        requested_ns = time.time_ns()
        lock = os.open(f"{self._path}.lock", os.O_CREAT | os.O_RDWR, 0o600)
        fcntl.flock(lock, fcntl.LOCK_SH)
        try:
            if not self._is_complete():
                with building(self._path):
                    if not self._is_complete():
                        self._build(requested_ns, limit_s)
        except BaseException:
            os.close(lock)
            raise
        os.utime(lock)
        return lock

    def _is_complete(self) -> bool:
        return os.path.exists(os.path.join(self._path, _COMPLETE))

    def _build(self, requested_ns: int, limit_s: float) -> None:
        failed = f"{self._path}.failed"
        with contextlib.suppress(FileNotFoundError), open(failed, encoding="utf-8") as file:
            # Workers that waited for an installation share its failure and do not repeat it.
            if requested_ns < os.fstat(file.fileno()).st_mtime_ns <= time.time_ns():
                raise RuntimeEnvSetupError(file.read(), option="runtime_env")
            os.unlink(failed)
        _remove_unused(self._cache_dir)
        shutil.rmtree(self._path, ignore_errors=True)
        try:
            self._install(time.monotonic() + limit_s)
        except RuntimeEnvSetupError as error:
            shutil.rmtree(self._path, ignore_errors=True)
            with open(failed, "w", encoding="utf-8") as file:
                file.write(str(error))
            raise
        with open(os.path.join(self._path, _COMPLETE), "w", encoding="utf-8"):
            pass

    def _install(self, until: float) -> None:
        uv = _uv() if self._installer == "uv" or util.find_spec("pip") is None else None
        _create_venv(self._path, with_pip=uv is None and util.find_spec("pip") is None)
        for name, files in self._local.items():
            self._link(os.path.join(self._path, name), files, until)
        root = Path(self._path).as_uri()
        listed = {
            "requirements.txt": self._options["packages"],
            **self._options.get("included", {}),
        }
        for name, lines in listed.items():
            text = "".join(f"{line}\n" for line in lines).replace(ROOT_URL, root)
            # Without a byte order mark, pip decodes by the locale.
            Path(self._path, name).write_text(text, "ascii" if text.isascii() else "utf-8-sig")
        options = [each.replace(ROOT_URL, root) for each in self._options.get("options", ())]
        pip = [self.python, "-m", "pip", "--disable-pip-version-check", "--no-input"]
        name, install, check = "pip", [*pip, "install"], [*pip, "check"]
        if uv is not None:
            name, install = "uv", [uv, "pip", "install", "--python", self.python]
            check = [uv, "pip", "check", "--python", self.python]
        if "version" in self._options:
            self._run(name, [*install, f"pip{self._options['version']}"], until)
        self._run(name, [*install, "-r", "requirements.txt", *options], until)
        if "check" in self._options:
            self._run(name, check, until)
        # The packages may have replaced something that a worker needs in order to start.
        self._run("a worker with them", [self.python, *installation.run_code(PROBE)], until)

    def _link(self, link: str, files: LocalFiles, until: float) -> None:
        """Link to a local path of the submitter, or to a copy if this node sees other files."""
        target = files.path
        if not _is_visible_here(files):
            if not files.archive:
                raise RuntimeEnvSetupError(
                    f"this node lacks {files.path}, which the requirements of a runtime_env name,"
                    f" and it could not be sent: {files.problem}",
                    option="runtime_env",
                )
            target = f"{os.path.dirname(link)}.copy"
            with tempfile.TemporaryFile(dir=self._directory) as file:
                file.writelines(read_early(self._directory, files.archive, until))
                unpack(file, target)
            if files.is_file:
                target = os.path.join(target, os.path.basename(files.path))
        os.makedirs(os.path.dirname(link))
        os.symlink(target, link)

    def _run(self, name: str, command: list[str], until: float) -> None:
        """Run an installation step, and raise RuntimeEnvSetupError with its output if it fails."""
        limit_s = until - time.monotonic()
        try:
            done = subprocess.run(
                command,
                cwd=self._path,  # The rewritten requirements have paths relative to it.
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                timeout=None if limit_s == float("inf") else max(0.0, limit_s),
                env={**os.environ, "PIP_USER": "0"},  # Never install into the user's site.
                check=False,
            )
        except subprocess.TimeoutExpired as late:
            reason, output = "setup_timeout_seconds has expired", late.stdout or b""
        else:
            if not done.returncode:
                return
            reason, output = f"status {done.returncode}", done.stdout
        packages = ", ".join(self._options["packages"])
        raise RuntimeEnvSetupError(
            f"the packages of a runtime_env can't be installed ({packages}): {reason}."
            f" {name} says:\n" + tail_of(output.decode(errors="replace").strip()),
            option="runtime_env",
        )


def _is_visible_here(files: LocalFiles) -> bool:
    """Return whether this node sees the submitter's files. A build in place also sees `.git`."""
    if not files.archive:
        return os.path.exists(files.path)
    try:
        here = LocalPath(files.path, files.is_links, files.excludes)
        return here.fingerprint() == files.fingerprint
    except RuntimeEnvSetupError:
        return False


def are_installed(parts: Mapping[str, Any]) -> bool:
    """Return whether the node already has all requested packages, so that no venv is needed."""
    options = next((parts[name] for name in INSTALLERS if name in parts), None)
    if options is None:
        return True
    return options.keys() <= {"packages"} and all(map(_is_installed, options["packages"]))


def _is_installed(requirement: str) -> bool:
    match = _PLAIN.fullmatch(requirement)
    if match is None:
        return False  # Only the installer can interpret it.
    name, pinned_version = match.groups()
    try:
        version = metadata.version(name)
    except metadata.PackageNotFoundError:
        return False
    return pinned_version in (None, version)


def cache_directory(directory: str) -> str:
    """Return the directory for environments: the user's cache, or else the node's directory."""
    cache = os.environ.get("XDG_CACHE_HOME") or os.path.join(os.path.expanduser("~"), ".cache")
    cache_dir = os.path.abspath(os.path.join(cache, "zray", "environments"))
    try:
        os.makedirs(cache_dir, mode=0o700, exist_ok=True)
    except OSError:
        return os.path.join(directory, "environments")
    return cache_dir if os.access(cache_dir, os.W_OK) else os.path.join(directory, "environments")


def _uv() -> str | None:
    beside = os.path.dirname(sys.executable)
    return shutil.which("uv", path=os.pathsep.join((beside, os.environ.get("PATH", os.defpath))))


def _create_venv(path: str, *, with_pip: bool) -> None:
    """Create a virtual environment that falls back to the node's own packages."""
    import venv

    builder = venv.EnvBuilder(symlinks=True, with_pip=with_pip)
    builder.create(path)
    site_dirs = [*site.getsitepackages()]
    if site.ENABLE_USER_SITE:
        site_dirs.append(site.getusersitepackages())
    packages = sysconfig.get_path("purelib", "venv", {"base": path, "platbase": path})
    pth_file = os.path.join(packages, "_node.pth")
    with open(pth_file, "w", encoding="utf-8") as file:
        file.writelines(f"import site; site.addsitedir({site_dir!r})\n" for site_dir in site_dirs)


def _remove_unused(cache_dir: str) -> None:
    """Remove the environments in which no worker has started for a month."""
    for name in os.listdir(cache_dir):
        path = os.path.join(cache_dir, name)
        with contextlib.suppress(OSError):  # Another node may be using or removing it.
            if name.endswith(".lock") and time.time() - os.stat(path).st_mtime > _UNUSED_S:
                lock = os.open(path, os.O_RDWR)
                try:
                    fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                    knobs.reached("_UNUSED_S")
                    shutil.rmtree(path.removesuffix(".lock"))
                finally:
                    os.close(lock)
