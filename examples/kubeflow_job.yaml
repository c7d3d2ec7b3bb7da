# A job for the Kubeflow trainer, version 2.2 or newer. Replace YOUR-IMAGE-WITH-MANYHANDS and YOUR-SHARED-VOLUME.
#
# The volume "runs" keeps the results after the pods are deleted, and must be ReadWriteMany. First run
# "manyhands data fetch cifar10 --data-dir /runs/data" on this volume. Otherwise every process downloads the data.
#
# The volume "memory" enlarges /dev/shm, because NCCL needs more than a pod's default of 64 MB.
apiVersion: trainer.kubeflow.org/v1alpha1
kind: TrainJob
metadata:
  name: manyhands
spec:
  runtimeRef:
    name: torch-distributed
  trainer:
    numNodes: 4
    image: YOUR-IMAGE-WITH-MANYHANDS
    command: [torchrun, -m, manyhands, train]
    args: [--task, cifar10/resnet18, --cluster, processes, --workers, "16",
           --data-dir, /runs/data, --out, /runs/sixteen]
    resourcesPerNode:
      limits: {nvidia.com/gpu: 4}
  runtimePatches:
    - manager: example.com/you
      trainingRuntimeSpec:
        template:
          spec:
            replicatedJobs:
              - name: node
                template:
                  spec:
                    template:
                      spec:
                        containers:
                          - name: node
                            volumeMounts:
                              - {name: runs, mountPath: /runs}
                              - {name: memory, mountPath: /dev/shm}
                        volumes:
                          - name: runs
                            persistentVolumeClaim: {claimName: YOUR-SHARED-VOLUME}
                          - name: memory
                            emptyDir: {medium: Memory}
