"""`zray-node alias`, which installs the alias `ray` into the current environment or removes it."""

import base64
import contextlib
import hashlib
import os
import re
import shlex
import shutil
import sys
import sysconfig
from collections.abc import Generator, Iterator
from pathlib import Path
from typing import Annotated

import typer

from zray import errors
from zray.alias.activation import DIRECTORY, RAY_VERSION, find_ray, is_alias
from zray.cli.doctor_checks import OK, Finding

app = typer.Typer(
    name="alias",
    no_args_is_help=True,
    description="Install or remove a package and a command `ray` that are aliases of zray.",
)

_INSTALLER = "zray-node\n"
_COMMAND_HEADER = "#!/bin/sh\n# This command is an alias of zray, and not Ray.\n"


@app.command(
    epilog="""Examples:

    zray-node alias install
    zray-node alias install --ray-version 2.58.0
"""
)
def install(
    ray_version: Annotated[
        str,
        typer.Option(metavar="VERSION", description="The version of Ray that the alias reports."),
    ] = RAY_VERSION,
) -> None:
    """Make `import ray` load zray in this Python environment, and provide the `ray` command.

    pip then treats Ray as installed, so libraries that require Ray do not download it. The command
    refuses to replace the real Ray.
    """
    # Libraries call int() on the parts of ray.__version__.
    if not re.fullmatch(r"(0|[1-9][0-9]*)(\.(0|[1-9][0-9]*)){2}", ray_version):
        raise errors.OptionError(
            f"--ray-version {ray_version}: it must be three numbers, such as {RAY_VERSION}",
            option="ray_version",
        )
    _refuse_real_ray("run `pip uninstall ray` first, or use `zray-node run --as-ray` instead")
    site, command = _site_packages(), _command_path()
    with _explain_os_errors(site):
        if os.path.lexists(command) and not _has_our_command(site):
            raise errors.UserError(
                f"{command} exists, and may belong to the real Ray: remove it first, or use"
                " `zray-node run --as-ray` instead"
            )
        _delete(site)
        try:
            for name, text in _files(ray_version).items():
                (site / name).parent.mkdir(exist_ok=True)
                (site / name).write_bytes(os.fsencode(text))
            command.chmod(0o755)
        except BaseException:
            _delete(site)
            raise
    print(f"installed ray {ray_version}, an alias of zray, in {site}, and {command}")


@app.command(
    epilog="""Examples:

    zray-node alias remove
"""
)
def remove() -> None:
    """Remove the alias from this Python environment. The real Ray is never removed."""
    _refuse_real_ray("this command removes only the alias")
    site = _site_packages()
    with _explain_os_errors(site):
        was_installed = _delete(site)
    print(f"removed the alias from {site}" if was_installed else f"{site} has no alias")


def ray_findings() -> Iterator[Finding]:
    """Tell `zray-node doctor` what `import ray` loads."""
    file = find_ray()
    if is_alias(file):
        yield Finding("ray", OK, f"an alias of zray, as version {_version()}: {file}")
    elif file is not None:
        advice = "`zray-node run --as-ray` runs a program on zray instead"
        yield Finding("ray", OK, f"the real Ray, version {_version()}: {file}", advice)
    else:
        advice = "`zray-node alias install` makes `import ray` load zray"
        yield Finding("ray", OK, "not installed", advice)


def _version() -> str:
    from importlib import metadata

    return next((each.version for each in metadata.distributions(name="ray")), "unknown")


def _site_packages() -> Path:
    return Path(sysconfig.get_path("purelib"))


def _command_path() -> Path:
    return Path(sysconfig.get_path("scripts"), "ray")


def _has_our_command(site: Path) -> bool:
    """Return whether `ray` is the alias's, or the empty file of an interrupted installation."""
    if not (command := _command_path()).is_file():
        return False
    content = command.read_bytes()
    return content.startswith(_COMMAND_HEADER.encode()) if content else bool(_metadata(site))


def _refuse_real_ray(advice: str) -> None:
    from importlib import metadata

    # `python -m` puts the current directory on sys.path, but it is not part of the environment.
    path = [entry for entry in sys.path if entry not in ("", os.getcwd(), DIRECTORY)]
    path.append(str(_site_packages()))
    places = [
        str(each.locate_file(""))
        for each in metadata.distributions(name="ray", path=path)
        if each.read_text("INSTALLER") != _INSTALLER
    ]
    places += [file for entry in path if (file := find_ray([entry])) and not _is_ours(file)]
    if places:
        raise errors.UserError(f"the real Ray is installed ({places[0]}): {advice}")


def _is_ours(file: str) -> bool:
    """Return whether a file is the alias, or the empty file of an interrupted installation."""
    return is_alias(file) or (not os.path.getsize(file) and bool(_metadata(Path(file).parents[1])))


def _files(version: str) -> dict[str, str]:
    """Return the text of each file to install. INSTALLER comes first: it marks the rest as ours."""
    info = f"ray-{version}.dist-info"
    templates = {
        "ray/__init__.py": Path(DIRECTORY, "ray", "__init__.py"),
        f"{info}/METADATA": Path(DIRECTORY, f"ray-{RAY_VERSION}.dist-info", "METADATA"),
    }
    files = {f"{info}/INSTALLER": _INSTALLER}
    for name, template in templates.items():
        files[name] = template.read_text().replace(RAY_VERSION, version)
    scripts = _command_path().parent.resolve()
    files[os.path.relpath(scripts / "ray", _site_packages().resolve())] = (
        f'{_COMMAND_HEADER}exec {shlex.quote(sys.executable)} -P -m zray.alias "$@"\n'
    )
    # With a RECORD, pip can uninstall the alias or replace it with the real Ray.
    rows = [
        f"{name},sha256={_digest(text)},{len(os.fsencode(text))}\n" for name, text in files.items()
    ]
    return files | {f"{info}/RECORD": "".join(rows) + f"{info}/RECORD,,\n"}


def _digest(text: str) -> str:
    digest = hashlib.sha256(os.fsencode(text)).digest()
    return base64.urlsafe_b64encode(digest).decode().rstrip("=")


def _metadata(site: Path) -> list[Path]:
    """Return the metadata directories of the alias, including incomplete ones."""
    return [
        info
        for info in site.glob("ray-*.dist-info")
        if not (info / "METADATA").exists()
        or ((installer := info / "INSTALLER").exists() and installer.read_text() == _INSTALLER)
    ]


def _delete(site: Path) -> bool:
    """Delete the files of the alias, and return whether there were any."""
    package, infos = site / "ray", _metadata(site)
    files = [*package.glob("__init__.py"), *package.glob("__pycache__/__init__.*.pyc")]
    if _has_our_command(site):
        files.append(_command_path())
    for file in files:
        file.unlink()
    for directory in (package / "__pycache__", package):
        if directory.is_dir() and not any(directory.iterdir()):
            directory.rmdir()
    for info in infos:
        shutil.rmtree(info)
    return bool(files or infos)


@contextlib.contextmanager
def _explain_os_errors(site: Path) -> Generator[None]:
    try:
        yield
    except OSError as error:
        raise errors.UserError(
            f"{error.filename or site} cannot be changed ({error.strerror}): use a virtual"
            " environment that you can write to, or `zray-node run --as-ray`,"
            " which installs nothing"
        ) from None
