# Installs what any test needs, for .ci/run and `scripts/test --all`. Source it after
# environment.sh, and call ensure_full_environment. It installs system packages only for root on
# Debian.

export CI="${CI:-true}"

# The tests of separate hosts need `ip` and `nft`, those of other languages need a C compiler and
# Node.js, and those of the dashboard need Chromium. Without them a test is skipped, or fails under
# CI=true.
packages=()
command -v ip >/dev/null || packages+=(iproute2)
command -v nft >/dev/null || packages+=(nftables)
cc -include zmq.h -include msgpack.h -E -x c /dev/null >/dev/null 2>&1 ||
  packages+=(gcc libc6-dev libzmq3-dev libmsgpack-dev)
command -v curl >/dev/null || packages+=(curl)
command -v socat >/dev/null || packages+=(socat)
command -v chromium >/dev/null || packages+=(chromium)

# Debian's Node.js is too old for the clients, so conda-forge provides one if PATH has none.
node_version=26
has_node() {
  command -v npm >/dev/null &&
    node -e "process.exit(+(parseInt(process.versions.node) < $node_version))" 2>/dev/null
}
has_node || export PATH="$root/.venv-conda/nodejs/bin:$PATH"

install_programs() {
  if [ ${#packages[@]} -gt 0 ] && [ "$(id -u)" -eq 0 ] && command -v apt-get >/dev/null; then
    { timeout 60 apt-get update &&
      timeout 300 apt-get install -y --no-install-recommends "${packages[@]}"; } >/dev/null 2>&1 ||
      say "${packages[*]} could not be installed: tests that need them will be skipped, or fail."
  fi
  if ! has_node && ! install_from_conda nodejs "$node_version"; then
    say "micromamba could not install Node.js $node_version: the tests of its client will fail."
    return
  fi
  timeout 120 npm ci --prefix tests/clients --ignore-scripts --no-audit --no-fund --silent ||
    say "npm could not install what tests/clients/package.json names."
}

add() {
  "$python" -m pip install --quiet --disable-pip-version-check --no-compile "$@" ||
    die "$* could not be installed into ${venv##*/}, and the tests that need it would be skipped."
}

# The tests of tensors need PyTorch, which the fast tier does not install: it is a large download.
ensure_libraries() {
  ensure_environment dev test
  # unidist has no wheel for 3.15, and its build imports Cython without declaring it.
  add torch==2.16.0 stable-baselines3==2.9.2 transformers==5.27.1 scikit-learn==1.10.0 cython==3.3.2
  add --no-deps --no-build-isolation -r tests/libraries/requirements.txt
  # Compile the modules that the tests use, before any test's time limit runs.
  "$python" -c "import stable_baselines3, torch._dynamo, transformers.models.gpt2.modeling_gpt2"
}

# Installs the programs and the libraries concurrently.
ensure_full_environment() {
  ensure_environment
  install_programs &
  # A failed installation exits, and must not leave apt-get or npm behind.
  trap wait EXIT
  ensure_libraries
  wait
}
