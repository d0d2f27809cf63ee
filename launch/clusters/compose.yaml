# DECENT_TOKEN=$(decent keygen --token) docker compose -f THIS FILE up
# Started again, it continues the run. For a new run, write a new file.
x-run: &run
  image: YOUR-IMAGE               # build it with Python 3.14 or newer, a clone of decent and your code
  volumes: [.:/work]
  working_dir: /work
  shm_size: 2gb                   # for the processes of data loaders
  init: true
  restart: on-failure:5
  stop_grace_period: 90s          # to end the step and write a checkpoint
  gpus: all                       # {{gpus}} for each worker. Delete this line for CPUs
x-told: &told
  DECENT_WORKERS: "{{workers}}"
  DECENT_RENDEZVOUS: worker-0:29400
  DECENT_TOKEN:
services:
  worker-{{worker}}: { <<: *run, command: [decent, worker, -o, "runs/{{name}}-{{worker}}", {{arguments}}], environment: { <<: *told, DECENT_WORKER: "{{worker}}", CUDA_VISIBLE_DEVICES: "{{own_gpus}}" } }
