# Ansible's kubernetes.core: objects that are there, applied, asked for, scaled, run in, and gone.
- hosts: localhost
  connection: local
  gather_facts: false
  tasks:
    - kubernetes.core.k8s:
        definition: {apiVersion: v1, kind: Namespace, metadata: {name: ansible}}
    - kubernetes.core.k8s: &web
        definition:
          apiVersion: apps/v1
          kind: Deployment
          metadata: {name: web, namespace: ansible}
          spec:
            replicas: 2
            selector: {matchLabels: {app: web}}
            template:
              metadata: {labels: {app: web}}
              spec:
                containers: [{name: web, image: "keelson.dev/web:1"}]
        wait: true
        wait_timeout: 90
      register: first
    - kubernetes.core.k8s: *web
      register: second
    - kubernetes.core.k8s:
        apply: true
        definition: {apiVersion: v1, kind: ConfigMap, metadata: {name: c, namespace: ansible}, data: {a: "1"}}
      register: applied
    - kubernetes.core.k8s:
        apply: true
        server_side_apply: {field_manager: ansible}
        definition: {apiVersion: v1, kind: ConfigMap, metadata: {name: s, namespace: ansible}, data: {a: "1"}}
      register: server_side
    - kubernetes.core.k8s_info: {kind: Pod, namespace: ansible, label_selectors: [app=web]}
      register: pods
    - kubernetes.core.k8s_exec:
        namespace: ansible
        pod: "{{ pods.resources[0].metadata.name }}"
        command: echo hello
      register: said
    - kubernetes.core.k8s_scale: {api_version: apps/v1, kind: Deployment, name: web, namespace: ansible, replicas: 1, wait_timeout: 90}
    - kubernetes.core.k8s_cluster_info:
      register: cluster
    - assert:
        that:
          - first.changed and not second.changed
          - applied.changed and server_side.changed
          - pods.resources | length == 2
          - "'hello' in said.stdout"
          - cluster.version.server.kubernetes.gitVersion is match("v1.37")
    - kubernetes.core.k8s: {state: absent, kind: Namespace, name: ansible, wait: true, wait_timeout: 90}
