# Creates the project's virtual environments. The other scripts source this file.
#
#   ensure_environment EXTRA…     sets $python to an interpreter with zray and those extras
#   use_newest_releases           selects a separate environment without pins; call it first
#
# .venv has the releases pinned in scripts/lib/versions.txt, so that a commit behaves the same at
# any time. Each installed extra leaves a stamp with a checksum of its inputs, which makes a second
# run cheap. The stamp is written last, so an interrupted installation is repeated. No environment
# outside the project is touched.

set -euo pipefail
root=$(cd "$(dirname "${BASH_SOURCE[0]}")/../.." && pwd)
cd "$root"
venv="$root/.venv"
python="$venv/bin/python"
versions=scripts/lib/versions.txt
releases=written
named_python=${ZRAY_PYTHON:-}
python_version=$(cat .python-version)

say() { printf '%s\n' "$*" >&2; }
die() { say "error: $*"; exit 2; }

# Prints the comment block at the top of the calling script: its --help.
usage() { sed -n '2,/^[^#]/{s/^# \{0,1\}//p;}' "$0"; }

is_new_enough() {
  "$1" -c "import sys; sys.exit(sys.version_info < (${python_version/./, }))" >/dev/null 2>&1
}

# Prints a suitable interpreter, or nothing if PATH has none. Each candidate must run, because pyenv
# keeps shims of disabled versions on PATH.
find_python() {
  local candidate
  for candidate in "python$python_version" python3 "$root/.venv-conda/python/bin/python"; do
    if is_new_enough "$candidate"; then printf '%s\n' "$candidate"; return; fi
  done
}

use_newest_releases() {
  releases=newest
  venv="$root/.venv-newest"
  python="$venv/bin/python"
}

# install_from_conda NAME VERSION installs a package of conda-forge into .venv-conda/NAME.
install_from_conda() {
  local prefix="$root/.venv-conda/$1"
  say "Installing $1 $2 into ${prefix#"$root/"} …"
  rm -rf "$prefix"
  timeout 300 micromamba create --quiet --yes --override-channels -c conda-forge \
    --prefix "$prefix" "$1=$2" >&2 || { rm -rf "$prefix"; return 1; }
}

# An environment that was created with a different interpreter must be recreated.
is_of_the_python_named() {
  [ -z "$named_python" ] || [ "$(cat "$venv/.zray-python" 2>/dev/null)" = "$named_python" ]
}

# The old environment stays if this machine has no way to get a suitable Python.
make_venv() {
  local base=${named_python:-$(find_python)}
  [ -z "$named_python" ] || is_new_enough "$named_python" ||
    die "ZRAY_PYTHON=$named_python is not Python $python_version or newer."
  if command -v uv >/dev/null; then
    rm -rf "$venv"
    # uv downloads a missing Python. --seed adds pip, which can repair the environment without uv.
    uv venv --quiet --seed --python "${base:-$python_version}" "$venv" && return
    say "uv could not make an environment."
  fi
  if [ -z "$base" ]; then
    command -v micromamba >/dev/null ||
      die "zray needs Python $python_version: install it, or install uv or micromamba to fetch it."
    install_from_conda python "$python_version" ||
      die "micromamba could not install Python $python_version; see above."
    base="$root/.venv-conda/python/bin/python"
  fi
  rm -rf "$venv"
  "$base" -m venv "$venv" || { rm -rf "$venv"; die "$base cannot make a virtual environment" \
    "(on Debian and Ubuntu: apt-get install python$python_version-venv)."; }
}

install() {
  if command -v uv >/dev/null 2>&1 && uv pip install --quiet --python "$python" "$@"; then return; fi
  if [ "$1" = --upgrade ]; then set -- --upgrade-strategy eager "$@"; fi
  "$python" -m pip install --quiet --disable-pip-version-check "$@" ||
    die "installing ${*: -1} failed; see above. Nothing outside ${venv##*/} has changed."
}

# An isolated build would fetch the newest setuptools and ignore the pins, so install it first.
install_extras() {
  local chosen=(--constraint "$versions")
  say "Installing zray[$1] into ${venv##*/} …"
  if [ "$releases" = newest ]; then chosen=(--upgrade); fi
  install "${chosen[@]}" setuptools
  install "${chosen[@]}" --no-build-isolation --editable ".[$1]"
}

ensure_environment() {
  local extra stamp wanted missing=""
  # The lock serializes concurrent installations into one environment. No child process inherits it.
  mkdir -p build
  exec 9>"build/${venv##*/}.lock"
  if command -v flock >/dev/null 2>&1; then flock 9; fi
  if ! is_new_enough "$python" || ! is_of_the_python_named; then
    make_venv 9<&-
    printf '%s\n' "$named_python" >"$venv/.zray-python"
  fi
  wanted=$(cat pyproject.toml "$versions" | cksum)
  for extra in "$@"; do
    stamp="$venv/.zray-$extra"
    # With --newest, every run checks for new releases.
    if [ "$releases" = newest ] || [ "$(cat "$stamp" 2>/dev/null)" != "$wanted" ]; then
      missing="$missing${missing:+,}$extra"
    fi
  done
  if [ -n "$missing" ]; then
    install_extras "$missing" 9<&-
    for extra in ${missing//,/ }; do printf '%s\n' "$wanted" >"$venv/.zray-$extra"; done
  fi
  exec 9<&-
  # pip does not compile an editable install. With PYTHONDONTWRITEBYTECODE, which container images
  # often set, every process would then spend 0.4 s compiling zray.
  "$python" -m compileall -q -j 0 zray brokers actors tests scripts ||
    say "zray could not be compiled ahead: processes start more slowly."
}
