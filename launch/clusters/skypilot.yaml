# sky jobs launch --secret DECENT_TOKEN=$(decent keygen --token) THIS FILE
# If a node is preempted, SkyPilot replaces all, and they continue from the checkpoints in the
# bucket. It ends the job when the command of one of them fails. For a new run, write a new file.
# Only the bucket outlives a node, so let the script save its own files below /decent-runs too.
# decent is not on PyPI: the nodes install it from a copy of your clone.
name: decent
num_nodes: {{workers}}
workdir: .
resources:
  accelerators: L4:{{gpus}}              # see `sky gpus list`. Delete it for CPUs
  use_spot: false                 # true is cheaper
secrets:
  DECENT_TOKEN: null
file_mounts:
  ~/decent-source: {{source}}
  /decent-runs: { name: YOUR-BUCKET, mode: MOUNT_CACHED }  # logs need the cache
setup: |
  set -e
  # The image's Python may be too old. uv also chooses the torch that fits the driver.
  export PATH=$PATH:~/.local/bin UV_TORCH_BACKEND=auto
  uv venv --clear --python 3.14 ~/decent-env
  . ~/decent-env/bin/activate
  uv pip install -c ~/decent-source/constraints.txt ~/decent-source
  if [ -e requirements.txt ]; then uv pip install -r requirements.txt; fi
run: |
  . ~/decent-env/bin/activate
  export DECENT_WORKER=$SKYPILOT_NODE_RANK DECENT_WORKERS=$SKYPILOT_NUM_NODES
  export DECENT_RENDEZVOUS=$(echo "$SKYPILOT_NODE_IPS" | head -n 1):29400
  decent worker -o /decent-runs/{{name}}-$DECENT_WORKER {{arguments}}
