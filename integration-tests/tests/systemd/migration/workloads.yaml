# What must keep running: a web server on each node, a database, webhooks, and a client of all of them.
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: web}
spec:
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      tolerations: [{key: node-role.kubernetes.io/control-plane, operator: Exists}]
      terminationGracePeriodSeconds: 1
      containers:
      - name: web
        image: busybox:test
        command: [sh, -c, 'echo web >/tmp/index.html && exec httpd -f -p 8080 -h /tmp']
        readinessProbe: {httpGet: {port: 8080}, periodSeconds: 2, timeoutSeconds: 10}
---
apiVersion: v1
kind: Service
metadata: {name: web}
spec: {type: NodePort, selector: {app: web}, ports: [{port: 80, targetPort: 8080, nodePort: 30080}]}
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: database}
spec:
  capacity: {storage: 1Gi}
  accessModes: [ReadWriteOnce]
  storageClassName: disk
  local: {path: /srv/database}
  nodeAffinity:
    required: {nodeSelectorTerms: [{matchExpressions: [{key: kubernetes.io/hostname, operator: In, values: [worker]}]}]}
---
apiVersion: v1
kind: Secret
metadata: {name: database}
stringData: {POSTGRES_PASSWORD: never-on-a-disk, PGPASSWORD: never-on-a-disk}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: database}
spec:
  selector: {matchLabels: {app: database}}
  template:
    metadata: {labels: {app: database}}
    spec:
      securityContext: {runAsUser: 999, runAsGroup: 999, fsGroup: 999, fsGroupChangePolicy: OnRootMismatch}
      containers:
      - name: postgres
        image: postgres:15
        env: [{name: PGDATA, value: /data/postgres}]
        envFrom: [{secretRef: {name: database}}]
        volumeMounts: [{name: data, mountPath: /data}]
  volumeClaimTemplates:
  - metadata: {name: data}
    spec: {accessModes: [ReadWriteOnce], storageClassName: disk, resources: {requests: {storage: 1Gi}}}
---
apiVersion: v1
kind: Service
metadata: {name: database}
spec: {selector: {app: database}, ports: [{port: 5432}]}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: client}
spec:
  selector: {matchLabels: {app: client}}
  template:
    metadata: {labels: {app: client}}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
      - name: web
        image: busybox:test
        command:
        - sh
        - -c
        - |
          until timeout 2 wget -qO- http://web; do sleep 1; done
          while sleep 0.5; do timeout 20 wget -qO- http://web || echo "failed at $(date)"; done
      # One connection, which stays open throughout.
      - name: database
        image: postgres:15
        envFrom: [{secretRef: {name: database}}]
        command:
        - sh
        - -c
        - |
          until psql -h database -U postgres -c 'create table if not exists rows (id serial)'; do sleep 1; done
          while sleep 0.5; do echo 'insert into rows default values;'; done | psql -h database -U postgres -v ON_ERROR_STOP=1
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: webhooks}
spec:
  selector: {matchLabels: {app: webhooks}}
  template:
    metadata: {labels: {app: webhooks}}
    spec:
      containers:
      - name: admission
        image: registry.k8s.io/agnhost:test
        args: [webhook, --tls-cert-file=/tls/tls.crt, --tls-private-key-file=/tls/tls.key, --port=8443]
        volumeMounts: [{name: tls, mountPath: /tls}]
      - name: conversion
        image: registry.k8s.io/agnhost:test
        args: [crd-conversion-webhook, --tls-cert-file=/tls/tls.crt, --tls-private-key-file=/tls/tls.key, --port=9443]
        volumeMounts: [{name: tls, mountPath: /tls}]
      volumes: [{name: tls, secret: {secretName: webhooks}}]
---
apiVersion: v1
kind: Service
metadata: {name: webhooks}
spec: {selector: {app: webhooks}, ports: [{name: admission, port: 8443}, {name: conversion, port: 9443}]}
---
apiVersion: admissionregistration.k8s.io/v1
kind: MutatingWebhookConfiguration
metadata: {name: labels}
webhooks:
- name: labels.example.com
  admissionReviewVersions: [v1]
  sideEffects: None
  objectSelector: {matchLabels: {mutate: "true"}}
  rules: [{apiGroups: [""], apiVersions: [v1], resources: [configmaps], operations: [CREATE]}]
  clientConfig: {caBundle: CA_BUNDLE, service: {namespace: default, name: webhooks, port: 8443, path: /add-label}}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: servers.stable.example.com}
spec:
  group: stable.example.com
  scope: Namespaced
  names: {plural: servers, kind: Server}
  conversion:
    strategy: Webhook
    webhook:
      conversionReviewVersions: [v1]
      clientConfig: {caBundle: CA_BUNDLE, service: {namespace: default, name: webhooks, port: 9443, path: /crdconvert}}
  versions:
  - name: v1
    served: true
    storage: true
    schema: {openAPIV3Schema: {type: object, properties: {hostPort: {type: string}}}}
  - name: v2
    served: true
    storage: false
    schema: {openAPIV3Schema: {type: object, properties: {host: {type: string}, port: {type: string}}}}
---
apiVersion: batch/v1
kind: CronJob
metadata: {name: yearly}
spec:
  schedule: 0 0 29 2 *
  jobTemplate: {spec: {template: {spec: {restartPolicy: Never, containers: [{name: job, image: busybox:test}]}}}}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: web}
spec: {defaultBackend: {service: {name: web, port: {number: 80}}}}
---
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata: {name: idle}
spec: {maxReplicas: 2, scaleTargetRef: {apiVersion: v1, kind: ReplicationController, name: idle}}
---
apiVersion: v1
kind: ReplicationController
metadata: {name: idle}
spec:
  replicas: 0
  template: {metadata: {labels: {app: idle}}, spec: {containers: [{name: idle, image: busybox:test}]}}
