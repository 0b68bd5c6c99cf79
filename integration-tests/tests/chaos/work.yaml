# A page, behind a service and an Ingress.
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  replicas: 3
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web, lasting: "yes"}}
    spec:
      containers:
      - name: web
        image: keelson.dev/web:1
        readinessProbe: {httpGet: {port: 8080}, periodSeconds: 2, timeoutSeconds: 5}
---
apiVersion: v1
kind: Service
metadata: {name: web}
spec: {type: LoadBalancer, selector: {app: web}, ports: [{port: 80, targetPort: 8080}]}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: web}
spec:
  defaultBackend: {service: {name: web, port: {number: 80}}}
---
# A database on a claim, which holds a queue.
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db}
spec:
  selector: {matchLabels: {app: db}}
  template:
    metadata: {labels: {app: db, lasting: "yes"}}
    spec:
      containers:
      - name: db
        image: keelson.dev/web:1
        command: [sh, -ec]
        args:
        - |
          mkdir -p /data/open /data/done /www/cgi-bin
          call() { printf '#!/bin/sh -e\ncd /data\nprintf "Content-Type: text/plain\\r\\n\\r\\n"\n%s\n' "$2" >/www/cgi-bin/$1; chmod +x /www/cgi-bin/$1; }
          call put 'touch open/$QUERY_STRING; echo stored'
          call open 'ls open'
          call finish 'mv open/$QUERY_STRING done'
          call done 'ls done'
          exec serve
        volumeMounts: [{name: data, mountPath: /data}]
  volumeClaimTemplates:
  - metadata: {name: data}
    spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 100Mi}}}
---
apiVersion: v1
kind: Service
metadata: {name: db}
spec: {type: LoadBalancer, selector: {app: db}, ports: [{port: 80, targetPort: 8080}]}
---
# Those who work it off, and are replaced in every round.
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: worker}
spec:
  replicas: 2
  selector: {matchLabels: {app: worker}}
  template:
    metadata: {labels: {app: worker}}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
      - name: worker
        image: keelson.dev/web:1
        command: [sh, -c]
        args:
        - |
          trap exit TERM
          ask() { timeout 3 wget -qO- http://db/cgi-bin/$1; }
          while sleep 0.5; do for item in `ask open`; do ask finish?$item; done; done
