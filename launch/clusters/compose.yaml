# DECENT_TOKEN=$(decent keygen --token) docker compose -f THIS FILE up
x-run: &run
  image: YOUR-IMAGE               # build it yourself, with a clone of decent and what you train
  volumes: [.:/work]
  working_dir: /work
  shm_size: 2gb                   # for the processes of data loaders
  restart: on-failure
x-told: &told
  DECENT_WORKERS: "{{workers}}"
  DECENT_RENDEZVOUS: worker-0:29400
  DECENT_TOKEN:
services:
  worker-{{worker}}: { <<: *run, command: {{command}}, environment: { <<: *told, DECENT_WORKER: "{{worker}}" } }
