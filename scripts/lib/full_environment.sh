# Installs what any test needs, for .ci/run and `scripts/test --all`. Source it after
# environment.sh. It installs system packages only for root on Debian.

export CI="${CI:-true}"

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

# The tests of tensors need PyTorch, which the fast tier does not install: it is a large download.
ensure_environment dev test
add() {
  "$python" -m pip install --quiet --disable-pip-version-check --no-compile "$@" ||
    die "$* could not be installed, and the tests that need it would be skipped."
}
add torch==2.13.0
add --no-deps -r tests/libraries/requirements.txt
add stable-baselines3==2.9.2 transformers==5.27.1

# tests/cluster/test_other_python.py needs zray in another minor version of Python.
other="$root/.venv-other"
install_other_python() {
  local version
  version=$("$python" -c 'import sys; print("3.13" if sys.version_info[1] == 12 else "3.12")')
  { [ -x "$other/bin/python" ] || timeout 300 micromamba create --quiet --yes \
    --override-channels -c conda-forge --prefix "$other" "python=$version" pip; } &&
    "$other/bin/python" -m pip install --quiet --disable-pip-version-check \
      --constraint "$versions" --editable . &&
    "$other/bin/python" -m compileall -q zray brokers actors
}
install_other_python || say "micromamba could not install a second Python: its tests will be skipped."
wait
# Compile the modules that the tests use, before any test's time limit runs.
"$python" -c "import stable_baselines3, torch._dynamo, transformers.models.gpt2.modeling_gpt2"
