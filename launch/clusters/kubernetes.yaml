# kubectl create secret generic decent --from-literal=token=$(decent keygen --token)
# kubectl apply -f THIS FILE
#
# A pod for each worker. One that fails is made again, alone, and goes on with a neighbour's model.
# Each leaves the merged model on YOUR-VOLUME, in a folder with its number. Needs Kubernetes 1.33.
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
  template:
    spec:
      subdomain: decent
      restartPolicy: Never
      containers:
        - name: worker
          image: YOUR-IMAGE       # build it yourself, with a clone of decent and what you train
          command: [bash, -c]
          args:
            - |
              until getent hosts decent-0.decent; do sleep 1; done
              exec {{command}}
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
            limits: { cpu: "2", memory: 4Gi }      # also: nvidia.com/gpu: 1
          volumeMounts:
            - { name: runs, mountPath: /THE-FOLDER-THEY-BEGIN-IN/runs, subPathExpr: "$(POD_NUMBER)" }
            - { name: shared-memory, mountPath: /dev/shm }
      volumes:
        - name: runs
          persistentVolumeClaim: { claimName: YOUR-VOLUME }   # ReadWriteMany; it outlives the pods
        - name: shared-memory     # for the processes of data loaders
          emptyDir: { medium: Memory }
