# A job of two pods under torchrun. This example has not been run.
# The service gives the first pod a name. The script saves to /checkpoints; use a persistent
# volume if that must outlast the pod.
apiVersion: v1
kind: Service
metadata: {name: train}
spec:
  clusterIP: None
  selector: {job-name: train}
---
apiVersion: batch/v1
kind: Job
metadata: {name: train}
spec:
  completionMode: Indexed
  completions: 2
  parallelism: 2
  template:
    spec:
      subdomain: train
      restartPolicy: Never
      volumes: [{name: run, emptyDir: {}}]
      containers:
        - name: train
          image: IMAGE
          command: [sh, -c]
          args:
            - exec torchrun --nnodes 2 --node-rank $JOB_COMPLETION_INDEX --master-addr train-0.train
              --nproc-per-node gpu --max-restarts 3 train.py
          env: [{name: ARIGNOTE_RULE, value: trickle}]
          volumeMounts: [{name: run, mountPath: /checkpoints}]
          resources: {limits: {nvidia.com/gpu: 4}}
