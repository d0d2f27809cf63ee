#!/bin/bash
# sbatch THIS FILE. What your cluster wants to know besides, such as --partition, goes here too.
# Submitted again, it continues the run. For a new run, write a new file.
#SBATCH --job-name=decent
#SBATCH --ntasks={{workers}}
#SBATCH --cpus-per-task={{processors}}         # for training, and one for communication
#SBATCH --gpus-per-task={{gpus}}         # delete it for CPUs
#SBATCH --no-kill                 # the job outlives a node that fails
#SBATCH --requeue                 # after it was preempted
#SBATCH --signal=TERM@90          # before the time limit, to write a checkpoint
#SBATCH --output=%x-%j.log
#SBATCH --open-mode=append

exec {{python}} -m decent launch --engine slurm --restarts 5 -n {{workers}} -o runs/{{name}} {{words}}
