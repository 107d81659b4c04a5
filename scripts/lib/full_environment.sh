# Installs what any test needs, for .ci/run and `scripts/test --all`. Source it after
# environment.sh, and call ensure_full_environments. It installs system packages only for root on
# Debian.

export CI="${CI:-true}"

# CI runs the suite on the oldest and on the newest version.
suite_pythons=(3.11 3.15)
# These platforms run the tests with the marker `introspection` in addition to the smoke suite.
introspection_pythons=(3.14)

# The tests of separate hosts need `ip` and `nft`, those of other languages need a C compiler and
# Node.js, and those of the dashboard need Chromium. Without them a test is skipped, or fails under
# CI=true.
packages=()
"${ZRAY_PYTHON:-python3}" -c "import ensurepip" 2>/dev/null || packages+=(python3 python3-venv)
command -v ip >/dev/null || packages+=(iproute2)
command -v nft >/dev/null || packages+=(nftables)
cc -include zmq.h -include msgpack.h -E -x c /dev/null >/dev/null 2>&1 ||
  packages+=(gcc libc6-dev libzmq3-dev libmsgpack-dev)
command -v npm >/dev/null || packages+=(nodejs npm)
command -v curl >/dev/null || packages+=(curl)
command -v socat >/dev/null || packages+=(socat)
command -v chromium >/dev/null || packages+=(chromium)
install_programs() {
  if [ ${#packages[@]} -gt 0 ] && [ "$(id -u)" -eq 0 ] && command -v apt-get >/dev/null; then
    { timeout 60 apt-get update &&
      timeout 300 apt-get install -y --no-install-recommends "${packages[@]}"; } >/dev/null 2>&1 ||
      say "${packages[*]} could not be installed: tests that need them will be skipped, or fail."
  fi
  timeout 120 npm ci --prefix tests/clients --ignore-scripts --no-audit --no-fund --silent ||
    say "npm could not install what tests/clients/package.json names."
}
install_programs &
"${ZRAY_PYTHON:-python3}" -c "import ensurepip" 2>/dev/null || wait

add() {
  "$python" -m pip install --quiet --disable-pip-version-check --no-compile "$@" ||
    die "$* could not be installed into ${venv##*/}, and the tests that need it would be skipped."
}

# The tests of tensors need PyTorch, which the fast tier does not install: it is a large download.
ensure_libraries() {
  ensure_environment dev test
  add torch==2.16.0
  # unidist has no wheel for 3.15, and its build imports Cython without declaring it.
  add cython==3.3.2
  add --no-deps --no-build-isolation -r tests/libraries/requirements.txt
  # 1.9.1 is the last release of scikit-learn for Python 3.11.
  add stable-baselines3==2.9.2 transformers==5.27.1 "scikit-learn>=1.9.1,<=1.10.0"
  # Compile the modules that the tests use, before any test's time limit runs.
  "$python" -c "import stable_baselines3, torch._dynamo, transformers.models.gpt2.modeling_gpt2"
}

# Installs the libraries into this environment and, concurrently, into those of the given versions.
ensure_full_environments() {
  local own version pid pids=() status=0
  ensure_environment
  own=$("$python" -c 'import sys; print("%d.%d" % sys.version_info[:2])')
  # Without the trap, a background job would ignore Ctrl-C.
  (trap - INT; ensure_libraries) &
  pids+=($!)
  for version in "$@"; do
    [ "$version" != "$own" ] || continue
    (trap - INT; venv="$root/.venv" releases=written; use_python "$version"; ensure_libraries) &
    pids+=($!)
  done
  for pid in "${pids[@]}"; do wait "$pid" || status=$?; done
  wait
  return "$status"
}
