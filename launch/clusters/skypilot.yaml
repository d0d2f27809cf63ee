# sky launch --secret DECENT_TOKEN=$(decent keygen --token) THIS FILE
# SkyPilot stops all nodes when the command of one of them fails.
# decent is not on PyPI: the nodes install it from a copy of your clone.
name: decent
num_nodes: {{workers}}
workdir: .
resources:
  ports: 29400                    # where workers meet, and others at which they listen
secrets:
  DECENT_TOKEN: null
file_mounts:
  ~/decent-source: {{source}}
setup: pip install ~/decent-source
run: |
  export DECENT_WORKER=$SKYPILOT_NODE_RANK DECENT_WORKERS=$SKYPILOT_NUM_NODES
  export DECENT_RENDEZVOUS=$(echo "$SKYPILOT_NODE_IPS" | head -n 1):29400
  {{command}}
