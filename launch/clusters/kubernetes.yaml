# kubectl create secret generic decent --from-literal=token=$(decent keygen --token)
# kubectl apply -f THIS FILE
#
# A pod for each worker. One that fails or is evicted is made again, and continues the run.
# Each has its checkpoints and the merged model on YOUR-VOLUME, in a folder with its number.
# For a new run, write a new file. Needs Kubernetes 1.33.
apiVersion: v1
kind: Service
metadata: { name: decent }
spec:
  clusterIP: None                 # names for the pods: decent-0.decent and so on
  publishNotReadyAddresses: true
  selector: { job-name: decent }
---
apiVersion: batch/v1
kind: Job
metadata: { name: decent }
spec:
  completionMode: Indexed
  completions: {{workers}}
  parallelism: {{workers}}
  backoffLimitPerIndex: 5
  maxFailedIndexes: {{workers}}           # those that are left go on
  podFailurePolicy:               # an eviction is not one of those failures
    rules:
      - { action: Ignore, onPodConditions: [{ type: DisruptionTarget, status: "True" }] }
  template:
    spec:
      subdomain: decent
      restartPolicy: Never
      terminationGracePeriodSeconds: 90   # to end the step and write a checkpoint
      containers:
        - name: worker
          image: YOUR-IMAGE       # build it with Python 3.14 or newer, a clone of decent and your code
          command: [bash, -c]
          args:
            - |
              # Pod 0 has no name before it runs, nor after it has ended.
              timeout 600 bash -c 'until getent hosts decent-0.decent; do sleep 1; done'
              exec decent worker -o runs/{{name}} {{arguments}}
          env:
            - { name: DECENT_WORKERS, value: "{{workers}}" }
            - { name: DECENT_RENDEZVOUS, value: "decent-0.decent:29400" }
            - name: DECENT_TOKEN
              valueFrom: { secretKeyRef: { name: decent, key: token } }
            - name: POD_NUMBER
              valueFrom:
                fieldRef:
                  fieldPath: metadata.annotations['batch.kubernetes.io/job-completion-index']
          resources:
            limits:
              cpu: "{{processors}}"
              memory: 4Gi         # raise it for a large model
              nvidia.com/gpu: {{gpus}}   # or amd.com/gpu. Delete it for CPUs
          volumeMounts:
            - { name: runs, mountPath: /THE-FOLDER-THEY-BEGIN-IN/runs, subPathExpr: "$(POD_NUMBER)" }
            - { name: shared-memory, mountPath: /dev/shm }
      volumes:
        - name: runs
          persistentVolumeClaim: { claimName: YOUR-VOLUME }   # ReadWriteMany; it outlives the pods
        - name: shared-memory     # for the processes of data loaders
          emptyDir: { medium: Memory }
