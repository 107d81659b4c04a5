#!/usr/bin/env bash
#SBATCH --job-name=zray
#SBATCH --nodes=2
#SBATCH --time=01:00:00
#SBATCH --signal=B:TERM@60
#SBATCH --no-kill
#
# Runs a zray program on the nodes of a Slurm allocation.
#
#   sbatch --nodes 4 --cpus-per-task 8 scripts/deploy/slurm.sh train.py --epochs 3
#   sbatch --nodes 4 scripts/deploy/slurm.sh -m package.module
#
# The first node is the head and runs the program; the others join it. When the program ends,
# however it ends, all of them stop. `zray-node` must be on PATH on every node, and all nodes must
# share the directory in which sbatch is called, because it holds the job's keys while the job runs.
# See docs/operate/deploy.md.
set -euo pipefail

START_TIMEOUT_S=120
STOP_TIMEOUT_S=15
WATCH_INTERVAL_S=10

if [ $# -eq 0 ]; then
  sed -n '/^# Runs/,/^# See/{s/^# \{0,1\}//p;}' "$0" >&2
  exit 2
fi

# sbatch has chosen a cluster, and all commands below address that one.
unset SLURM_CLUSTERS
mapfile -t hosts < <(scontrol show hostnames "$SLURM_JOB_NODELIST")
head=${hosts[0]}
# The directory holds unix sockets, so it must have a short path and be on a local disk.
# A requeued job keeps its id, and must not resume the cluster of its last run.
dir="${TMPDIR:-/tmp}/zray-$SLURM_JOB_ID${SLURM_RESTART_COUNT:+-$SLURM_RESTART_COUNT}"
# Jobs may share a host, so derive the port from the job id, below the ephemeral range.
port=$((20000 + SLURM_JOB_ID % 12000))
keys="$SLURM_SUBMIT_DIR/.zray-keys.${SLURM_CLUSTER_NAME:-job}-$SLURM_JOB_ID"
rm -rf -- "$keys".* # A run whose head has failed may have left its keys.
keys=$(mktemp -d "$keys.XXXXXX") # 0700
driver=""
steps=()

# srun reads these options of the job from the environment. They describe all nodes or one of many
# tasks, so srun would refuse a step, or give it only part of a node. Only its command gets them.
hidden=()
restored=()
for name in SLURM_GPUS SLURM_{CPUS,GPUS,TRES}_PER_TASK SRUN_CPUS_PER_TASK \
  SLURM_NTASKS_PER_{GPU,TRES} SLURM_{GPU,TRES}_BIND; do
  hidden+=(-u "$name")
  if [ -n "${!name:-}" ]; then restored+=("$name=${!name}"); fi
done

# By default a step inherits the job's --gpus or --gpus-per-task, so look up each host's share
# in lines such as "Nodes=n[1-2] CPU_IDs=0-3 Mem=4096 GRES=gpu:a100:2(IDX:0-1)".
declare -A gpus
if [ -n "${SLURM_GPUS:-}${SLURM_GPUS_PER_TASK:-}" ]; then
  while read -r list share; do
    count=$(tr , '\n' <<<"$share" | awk -F: '$1 == "gpu" {sum += $NF} END {print sum + 0}')
    for host in $(scontrol show hostnames "$list"); do gpus[$host]=$count; done
  done < <(scontrol --details show job "$SLURM_JOB_ID" |
    sed -nE 's/\(CNT(:[^)]*)\)/\1/g; s/\([^)]*\)//g; s/^ *Nodes=([^ ]+) .* GRES=/\1 /p')
fi

# on HOST COMMAND…: starts the command in the background, in a step that shares all resources of the
# job on that host. Each host has its own steps, because srun refuses one that names a failed host.
on() {
  local host=$1
  shift
  # Without --ntasks, srun takes the job's SLURM_NTASKS and ignores --ntasks-per-node.
  env "${hidden[@]}" srun --nodelist="$host" --nodes=1 --ntasks=1 --ntasks-per-node=1 \
    ${gpus[$host]:+"--gpus=${gpus[$host]}"} --overlap --cpu-bind=none --export=ALL --no-kill \
    --kill-on-bad-exit=0 env ${restored[@]+"${restored[@]}"} "$@" >&2 &
  steps+=($!)
}

finish() {
  local status=$? host step
  trap - EXIT
  trap '' TERM INT # Do not interrupt the cleanup. Slurm sends SIGKILL after its KillWait.
  if [ -n "$driver" ] && kill -TERM "$driver" 2>/dev/null; then
    wait "$driver" || true
  fi
  for host in "${hosts[@]}"; do on "$host" zray-node stop --dir "$dir"; done
  # srun may wait for a failed host without end. Slurm ends the remaining steps with the job.
  local deadline=$((SECONDS + STOP_TIMEOUT_S))
  for step in $(jobs -rp); do # The pid of a step that ended long ago may have been reused.
    while kill -0 "$step" 2>/dev/null; do
      if [ "$SECONDS" -ge "$deadline" ]; then kill -KILL "$step" || true; fi
      sleep 0.05
    done
  done
  rm -rf -- "$keys"
  exit "$status"
}
trap finish EXIT
trap 'exit 143' TERM
trap 'exit 130' INT

# node_count: prints how many nodes the head knows, itself included.
node_count() {
  zray-node status --dir "$dir" --json 2>/dev/null |
    python3 -c 'import json, sys; print(len(json.load(sys.stdin)["nodes"]))' 2>/dev/null || echo 0
}

# await COUNT: waits until COUNT nodes have joined; fails at once if a step has exited.
await() {
  local deadline=$((SECONDS + START_TIMEOUT_S)) step
  until [ "$(node_count)" -ge "$1" ]; do
    for step in "${steps[@]}"; do
      if ! kill -0 "$step" 2>/dev/null; then
        echo "slurm.sh: a node did not start; its output is above" >&2
        return 1
      fi
    done
    if [ "$SECONDS" -ge "$deadline" ]; then
      echo "slurm.sh: $(node_count) of $1 nodes after $START_TIMEOUT_S s" >&2
      return 1
    fi
    sleep 0.2
  done
}

# run_node OPTION…: runs a node in a step, until it is stopped. The same step removes the directory,
# because a cancelled job can start no other step.
run_node() {
  trap : TERM INT
  zray-node start --block --advertise "$SLURMD_NODENAME" --dir "$dir" "$@" >&2
  local status=$?
  rm -rf -- "$dir"
  return "$status"
}

# watch_head DELAY_S PERIOD_S: a watchdog that runs until its input ends. With --no-kill, Slurm may
# keep a job until its time limit although this script has died with the head.
watch_head() {
  local wait_s=$1 list
  unset "${!SQUEUE_@}" "${!SCANCEL_@}" # These filters could hide the job.
  while read -r -t "$wait_s" || [ $? -gt 128 ]; do
    wait_s=$2
    list=$(squeue --noheader --jobs="$SLURM_JOB_ID" --states=RUNNING --format='%A %N' |
      sed -n "s/^$SLURM_JOB_ID //p")
    if [ -n "$list" ] && list=$(scontrol show hostnames "$list") && ! grep -qxF "$head" <<<"$list"
    then
      rm -rf -- "$keys"
      local job=${SLURM_ARRAY_JOB_ID:-$SLURM_JOB_ID}${SLURM_ARRAY_TASK_ID:+_$SLURM_ARRAY_TASK_ID}
      scontrol requeue "$job" || scancel "$job"
    fi
  done
}

zray-node keygen --dir "$keys" >&2

# The other hosts cannot read this script, so each step gets the definitions that it needs.
prelude="$(declare -p dir head keys; declare -f run_node watch_head); trap : TERM INT"
options=(--host 0.0.0.0 --port "$port" --keys "$keys")

on "$head" bash -c "$prelude; run_node \"\$@\"" start --head "${options[@]}"
await 1
for ((at = 1; at < ${#hosts[@]}; at++)); do
  # The watchdogs take turns, so the load on Slurm's controller does not grow with the job.
  watchdog="watch_head $((at * WATCH_INTERVAL_S)) $(((${#hosts[@]} - 1) * WATCH_INTERVAL_S))"
  on "${hosts[at]}" bash -o pipefail -c "$prelude; run_node \"\$@\" | $watchdog" \
    start --join "$head:$port" "${options[@]}"
done
await "${#hosts[@]}"

# Run it in the background, because bash handles signals only between commands or in wait.
# The variable makes the address "auto" mean this job's node, even if other jobs share the host.
ZRAY_PARENT_NODE=$dir zray-node run --dir "$dir" "$@" &
driver=$!
status=0
wait "$driver" || status=$?
driver=""
exit "$status"
