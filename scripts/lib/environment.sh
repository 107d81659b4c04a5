# Creates the project's virtual environments. The other scripts source this file.
#
#   ensure_environment EXTRA…     sets $python to an interpreter with zray and those extras
#   use_releases newest|oldest    selects a separate environment; call it first
#   use_python 3.N                selects a separate environment of that version; call it next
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
conda_version=""
pythons=(python3 python3.15 python3.14 python3.13 python3.12 python3.11)
pythons_for_uv=">=3.11"

say() { printf '%s\n' "$*" >&2; }
die() { say "error: $*"; exit 2; }

# Prints the comment block at the top of the calling script: its --help.
usage() { sed -n '2,/^[^#]/{s/^# \{0,1\}//p;}' "$0"; }

is_new_enough() { "$1" -c 'import sys; sys.exit(sys.version_info < (3, 11))' >/dev/null 2>&1; }

# Run each candidate, because pyenv keeps shims of disabled versions on PATH.
find_python() {
  local candidate
  if [ -n "$named_python" ]; then pythons=("$named_python"); fi
  for candidate in "${pythons[@]}"; do
    if is_new_enough "$candidate"; then printf '%s\n' "$candidate"; return; fi
  done
  [ -z "$named_python" ] ||
    die "ZRAY_PYTHON=$named_python is not Python 3.11 or newer: $("$named_python" --version 2>&1)"
  die "zray needs Python 3.11 or newer; found $(python3 --version 2>&1 || echo none)." \
    "Install one, or name one: ZRAY_PYTHON=/path/to/python3.12 $0"
}

use_releases() {
  releases=$1
  venv="$root/.venv-$1"
  python="$venv/bin/python"
  # Old releases have wheels for old Pythons only.
  if [ "$1" = oldest ]; then pythons=(python3.11 python3.12 python3) pythons_for_uv=3.11; fi
}

# ZRAY_PYTHON keeps its value, or a script that this one starts would recreate .venv.
use_python() {
  [[ "$1" =~ ^3\.(1[1-9]|[2-9][0-9])$ ]] ||
    die "--python needs a version from 3.11 on, such as 3.14, and got '$1'."
  venv="$venv-$1"
  python="$venv/bin/python"
  named_python="$root/.venv-conda/$1/bin/python"
  if [ -x "$named_python" ] || command -v micromamba >/dev/null; then
    conda_version=$1
  else
    named_python="python$1"
    is_new_enough "$named_python" || die "--python $1 needs micromamba or python$1 on PATH."
  fi
}

install_conda_python() {
  local prefix="${named_python%/bin/python}"
  if [ -e "$prefix/.zray-complete" ] && is_new_enough "$named_python"; then return; fi
  say "Installing Python $conda_version into ${prefix#"$root/"} …"
  rm -rf "$prefix"
  timeout 300 micromamba create --quiet --yes --override-channels -c conda-forge \
    --prefix "$prefix" "python=$conda_version" >&2 ||
    die "micromamba could not install Python $conda_version; see above."
  touch "$prefix/.zray-complete"
}

# An environment that was created with a different interpreter must be recreated.
is_of_the_python_named() {
  [ -z "$named_python" ] || [ "$(cat "$venv/.zray-python" 2>/dev/null)" = "$named_python" ]
}

make_venv() {
  local base
  rm -rf "$venv"
  if [ -n "$conda_version" ]; then install_conda_python; fi
  if command -v uv >/dev/null 2>&1; then
    # --seed adds pip, so that the environment can be repaired without uv.
    uv venv --quiet --seed --python "${named_python:-$pythons_for_uv}" "$venv" && return
    say "uv could not make an environment; trying python3 -m venv."
    rm -rf "$venv"
  fi
  base=$(find_python)
  "$base" -m venv "$venv" || die "$base cannot make a virtual environment" \
    "(on Debian and Ubuntu: apt-get install python3-venv)."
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
  if [ "$releases" = oldest ]; then
    chosen=(--constraint "$venv/oldest.txt")
    "$python" scripts/lib/lower_bounds.py >"$venv/oldest.txt"
  fi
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
