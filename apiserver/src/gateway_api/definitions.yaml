# The definitions of Gateway API v1.6.3, standard channel: https://github.com/kubernetes-sigs/gateway-api, Apache License 2.0.
# Made by renew.py, which leaves out descriptions.
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: backendtlspolicies.gateway.networking.k8s.io
  annotations: {api-approved.kubernetes.io: 'https://github.com/kubernetes-sigs/gateway-api/pull/4530', gateway.networking.k8s.io/bundle-version: v1.6.3, gateway.networking.k8s.io/channel: standard}
  labels: {gateway.networking.k8s.io/policy: Direct}
spec:
  group: gateway.networking.k8s.io
  names:
    categories: [gateway-api]
    kind: BackendTLSPolicy
    listKind: BackendTLSPolicyList
    plural: backendtlspolicies
    singular: backendtlspolicy
    shortNames: [btlspolicy]
  scope: Namespaced
  versions:
  - name: v1
    served: true
    storage: true
    additionalPrinterColumns:
    - {jsonPath: .metadata.creationTimestamp, name: Age, type: date}
    schema:
      openAPIV3Schema:
        properties:
          apiVersion: {type: string}
          kind: {type: string}
          metadata: {type: object}
          spec:
            properties:
              options:
                additionalProperties: {maxLength: 4096, minLength: 0, type: string}
                maxProperties: 16
                type: object
              targetRefs:
                items:
                  properties:
                    group: &id001 {maxLength: 253, pattern: '^$|^[a-z0-9]([-a-z0-9]*[a-z0-9])?(\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*$', type: string}
                    kind: &id002 {maxLength: 63, minLength: 1, pattern: '^[a-zA-Z]([-a-zA-Z0-9]*[a-zA-Z0-9])?$', type: string}
                    name: {maxLength: 253, minLength: 1, type: string}
                    sectionName: &id003 {maxLength: 253, minLength: 1, pattern: '^[a-z0-9]([-a-z0-9]*[a-z0-9])?(\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*$', type: string}
                  type: object
                  required: [group, kind, name]
                type: array
                maxItems: 16
                minItems: 1
                x-kubernetes-list-type: atomic
                x-kubernetes-validations:
                - {message: sectionName must be specified when targetRefs includes 2 or more references to the same target, rule: 'self.all(p1, self.all(p2, p1.group
                    == p2.group && p1.kind == p2.kind && p1.name == p2.name ? ((!has(p1.sectionName) || p1.sectionName == '''') == (!has(p2.sectionName) || p2.sectionName
                    == '''')) : true))'}
                - {message: sectionName must be unique when targetRefs includes 2 or more references to the same target, rule: 'self.all(p1, self.exists_one(p2, p1.group
                    == p2.group && p1.kind == p2.kind && p1.name == p2.name && (((!has(p1.sectionName) || p1.sectionName == '''') && (!has(p2.sectionName) || p2.sectionName
                    == '''')) || (has(p1.sectionName) && has(p2.sectionName) && p1.sectionName == p2.sectionName))))'}
              validation:
                properties:
                  caCertificateRefs:
                    items:
                      properties:
                        group: *id001
                        kind: *id002
                        name: {maxLength: 253, minLength: 1, type: string}
                      type: object
                      required: [group, kind, name]
                    type: array
                    maxItems: 8
                    x-kubernetes-list-type: atomic
                  hostname: *id003
                  subjectAltNames:
                    items:
                      properties:
                        hostname: {maxLength: 253, minLength: 1, pattern: '^(\*\.)?[a-z0-9]([-a-z0-9]*[a-z0-9])?(\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*$', type: string}
                        type:
                          enum: [Hostname, URI]
                          type: string
                        uri: {maxLength: 253, minLength: 1, pattern: '^(([^:/?#]+):)(//([^/?#]*))([^?#]*)(\?([^#]*))?(#(.*))?', type: string}
                      type: object
                      required: [type]
                      x-kubernetes-validations:
                      - {message: 'SubjectAltName element must contain Hostname, if Type is set to Hostname', rule: '!(self.type == "Hostname" && (!has(self.hostname)
                          || self.hostname == ""))'}
                      - {message: 'SubjectAltName element must not contain Hostname, if Type is not set to Hostname', rule: '!(self.type != "Hostname" && has(self.hostname)
                          && self.hostname != "")'}
                      - {message: 'SubjectAltName element must contain URI, if Type is set to URI', rule: '!(self.type == "URI" && (!has(self.uri) || self.uri ==
                          ""))'}
                      - {message: 'SubjectAltName element must not contain URI, if Type is not set to URI', rule: '!(self.type != "URI" && has(self.uri) && self.uri
                          != "")'}
                    type: array
                    maxItems: 5
                    x-kubernetes-list-type: atomic
                  wellKnownCACertificates: {maxLength: 253, minLength: 1, pattern: '^(System|([a-z0-9]([-a-z0-9]*[a-z0-9])?(\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*/([A-Za-z0-9][-A-Za-z0-9_.]{0,61})?[A-Za-z0-9]))$',
                    type: string}
                type: object
                required: [hostname]
                x-kubernetes-validations:
                - {message: must not contain both CACertificateRefs and WellKnownCACertificates, rule: '!(has(self.caCertificateRefs) && size(self.caCertificateRefs)
                    > 0 && has(self.wellKnownCACertificates) && self.wellKnownCACertificates != "")'}
                - {message: must specify either CACertificateRefs or WellKnownCACertificates, rule: (has(self.caCertificateRefs) && size(self.caCertificateRefs) >
                    0 || has(self.wellKnownCACertificates) && self.wellKnownCACertificates != "")}
            type: object
            required: [targetRefs, validation]
          status:
            properties:
              ancestors:
                items:
                  properties:
                    ancestorRef:
                      properties:
                        group: {default: gateway.networking.k8s.io, maxLength: 253, pattern: '^$|^[a-z0-9]([-a-z0-9]*[a-z0-9])?(\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*$',
                          type: string}
                        kind: {default: Gateway, maxLength: 63, minLength: 1, pattern: '^[a-zA-Z]([-a-zA-Z0-9]*[a-zA-Z0-9])?$', type: string}
                        name: {maxLength: 253, minLength: 1, type: string}
                        namespace: {maxLength: 63, minLength: 1, pattern: '^[a-z0-9]([-a-z0-9]*[a-z0-9])?$', type: string}
                        port: {format: int32, maximum: 65535, minimum: 1, type: integer}
                        sectionName: *id003
                      required: [name]
                      type: object
                    conditions:
                      items:
                        properties:
                          lastTransitionTime: {format: date-time, type: string}
                          message: {maxLength: 32768, type: string}
                          observedGeneration: {format: int64, minimum: 0, type: integer}
                          reason: {maxLength: 1024, minLength: 1, pattern: '^[A-Za-z]([A-Za-z0-9_,:]*[A-Za-z0-9_])?$', type: string}
                          status:
                            enum: ['True', 'False', Unknown]
                            type: string
                          type: {maxLength: 316, pattern: '^([a-z0-9]([-a-z0-9]*[a-z0-9])?(\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*/)?(([A-Za-z0-9][-A-Za-z0-9_.]*)?[A-Za-z0-9])$',
                            type: string}
                        required: [lastTransitionTime, message, reason, status, type]
                        type: object
                      maxItems: 8
                      minItems: 1
                      type: array
                      x-kubernetes-list-map-keys: [type]
                      x-kubernetes-list-type: map
                    controllerName: {maxLength: 253, minLength: 1, pattern: '^[a-z0-9]([-a-z0-9]*[a-z0-9])?(\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*\/[A-Za-z0-9\/\-._~%!$&''()*+,;=:]+$',
                      type: string}
                  type: object
                  required: [ancestorRef, conditions, controllerName]
                type: array
                maxItems: 16
                x-kubernetes-list-type: atomic
            type: object
            required: [ancestors]
        type: object
        required: [spec]
    subresources:
      status: {}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: gatewayclasses.gateway.networking.k8s.io
  annotations: {api-approved.kubernetes.io: 'https://github.com/kubernetes-sigs/gateway-api/pull/4530', gateway.networking.k8s.io/bundle-version: v1.6.3, gateway.networking.k8s.io/channel: standard}
spec:
  group: gateway.networking.k8s.io
  names:
    categories: [gateway-api]
    kind: GatewayClass
    listKind: GatewayClassList
    plural: gatewayclasses
    singular: gatewayclass
    shortNames: [gc]
  scope: Cluster
  versions:
  - name: v1
    served: true
    storage: true
    additionalPrinterColumns: &id002
    - {jsonPath: .spec.controllerName, name: Controller, type: string}
    - {jsonPath: '.status.conditions[?(@.type=="Accepted")].status', name: Accepted, type: string}
    - {jsonPath: .metadata.creationTimestamp, name: Age, type: date}
    - {jsonPath: .spec.description, name: Description, priority: 1, type: string}
    schema: &id003
      openAPIV3Schema:
        properties:
          apiVersion: {type: string}
          kind: {type: string}
          metadata: {type: object}
          spec:
            properties:
              controllerName:
                maxLength: 253
                minLength: 1
                pattern: ^[a-z0-9]([-a-z0-9]*[a-z0-9])?(\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*\/[A-Za-z0-9\/\-._~%!$&'()*+,;=:]+$
                type: string
                x-kubernetes-validations:
                - {message: Value is immutable, rule: self == oldSelf}
              description: {maxLength: 64, type: string}
              parametersRef:
                properties:
                  group: {maxLength: 253, pattern: '^$|^[a-z0-9]([-a-z0-9]*[a-z0-9])?(\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*$', type: string}
                  kind: {maxLength: 63, minLength: 1, pattern: '^[a-zA-Z]([-a-zA-Z0-9]*[a-zA-Z0-9])?$', type: string}
                  name: {maxLength: 253, minLength: 1, type: string}
                  namespace: {maxLength: 63, minLength: 1, pattern: '^[a-z0-9]([-a-z0-9]*[a-z0-9])?$', type: string}
                type: object
                required: [group, kind, name]
            type: object
            required: [controllerName]
          status:
            properties:
              conditions:
                items:
                  properties:
                    lastTransitionTime: {format: date-time, type: string}
                    message: {maxLength: 32768, type: string}
                    observedGeneration: {format: int64, minimum: 0, type: integer}
                    reason: {maxLength: 1024, minLength: 1, pattern: '^[A-Za-z]([A-Za-z0-9_,:]*[A-Za-z0-9_])?$', type: string}
                    status:
                      enum: ['True', 'False', Unknown]
                      type: string
                    type: {maxLength: 316, pattern: '^([a-z0-9]([-a-z0-9]*[a-z0-9])?(\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*/)?(([A-Za-z0-9][-A-Za-z0-9_.]*)?[A-Za-z0-9])$',
                      type: string}
                  required: [lastTransitionTime, message, reason, status, type]
                  type: object
                type: array
                maxItems: 8
                x-kubernetes-list-map-keys: [type]
                x-kubernetes-list-type: map
                default: &id001
                - {lastTransitionTime: '1970-01-01T00:00:00Z', message: Waiting for controller, reason: Pending, status: Unknown, type: Accepted}
              supportedFeatures:
                items:
                  properties:
                    name: {type: string}
                  type: object
                  required: [name]
                type: array
                maxItems: 64
                x-kubernetes-list-map-keys: [name]
                x-kubernetes-list-type: map
            type: object
            default:
              conditions: *id001
        type: object
        required: [spec]
    subresources:
      status: {}
  - name: v1beta1
    served: true
    storage: false
    additionalPrinterColumns: *id002
    schema: *id003
    subresources:
      status: {}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: gateways.gateway.networking.k8s.io
  annotations: {api-approved.kubernetes.io: 'https://github.com/kubernetes-sigs/gateway-api/pull/4530', gateway.networking.k8s.io/bundle-version: v1.6.3, gateway.networking.k8s.io/channel: standard}
spec:
  group: gateway.networking.k8s.io
  names:
    categories: [gateway-api]
    kind: Gateway
    listKind: GatewayList
    plural: gateways
    shortNames: [gtw]
    singular: gateway
  scope: Namespaced
  versions:
  - additionalPrinterColumns: &id013
    - {jsonPath: .spec.gatewayClassName, name: Class, type: string}
    - {jsonPath: '.status.addresses[*].value', name: Address, type: string}
    - {jsonPath: '.status.conditions[?(@.type=="Programmed")].status', name: Programmed, type: string}
    - {jsonPath: .metadata.creationTimestamp, name: Age, type: date}
    name: v1
    schema: &id014
      openAPIV3Schema:
        properties:
          apiVersion: {type: string}
          kind: {type: string}
          metadata: {type: object}
          spec:
            properties:
              addresses:
                items:
                  oneOf: &id007
                  - properties:
                      type:
                        enum: [IPAddress]
                      value:
                        anyOf:
                        - {format: ipv4}
                        - {format: ipv6}
                  - properties:
                      type:
                        not:
                          enum: [IPAddress]
                  properties:
                    type: &id008 {default: IPAddress, maxLength: 253, minLength: 1, pattern: '^Hostname|IPAddress|NamedAddress|[a-z0-9]([-a-z0-9]*[a-z0-9])?(\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*\/[A-Za-z0-9\/\-._~%!$&''()*+,;=:]+$',
                      type: string}
                    value: {maxLength: 253, type: string}
                  type: object
                  x-kubernetes-validations:
                  - {message: 'Hostname value must be empty or contain only valid characters (matching ^(\*\.)?[a-z0-9]([-a-z0-9]*[a-z0-9])?(\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*$)',
                    rule: 'self.type == ''Hostname'' ? (!has(self.value) || self.value.matches(r"""^(\*\.)?[a-z0-9]([-a-z0-9]*[a-z0-9])?(\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*$""")):
                      true'}
                maxItems: 16
                type: array
                x-kubernetes-list-type: atomic
                x-kubernetes-validations:
                - {message: IPAddress values must be unique, rule: 'self.all(a1, a1.type == ''IPAddress'' && has(a1.value) ? self.exists_one(a2, a2.type == a1.type
                    && has(a2.value) && a2.value == a1.value) : true )'}
                - {message: Hostname values must be unique, rule: 'self.all(a1, a1.type == ''Hostname''  && has(a1.value) ? self.exists_one(a2, a2.type == a1.type
                    && has(a2.value) && a2.value == a1.value) : true )'}
              allowedListeners:
                properties:
                  namespaces:
                    default: {from: None}
                    properties:
                      from:
                        default: None
                        enum: [All, Selector, Same, None]
                        type: string
                      selector: &id002
                        properties:
                          matchExpressions:
                            items:
                              properties:
                                key: {type: string}
                                operator: {type: string}
                                values:
                                  items: {type: string}
                                  type: array
                                  x-kubernetes-list-type: atomic
                              required: [key, operator]
                              type: object
                            type: array
                            x-kubernetes-list-type: atomic
                          matchLabels:
                            additionalProperties: {type: string}
                            type: object
                        type: object
                        x-kubernetes-map-type: atomic
                    type: object
                type: object
              gatewayClassName: {maxLength: 253, minLength: 1, type: string}
              infrastructure:
                properties:
                  annotations:
                    additionalProperties: {maxLength: 4096, minLength: 0, type: string}
                    maxProperties: 16
                    type: object
                    x-kubernetes-validations:
                    - {message: Annotation keys must be in the form of an optional DNS subdomain prefix followed by a required name segment of up to 63 characters.,
                      rule: 'self.all(key, key.matches(r"""^([a-z0-9]([-a-z0-9]*[a-z0-9])?(\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*/)?([A-Za-z0-9][-A-Za-z0-9_.]{0,61})?[A-Za-z0-9]$"""))'}
                    - {message: 'If specified, the annotation key''s prefix must be a DNS subdomain not longer than 253 characters in total.', rule: 'self.all(key,
                        key.split("/")[0].size() < 253)'}
                  labels:
                    additionalProperties: {maxLength: 63, minLength: 0, pattern: '^(([A-Za-z0-9][-A-Za-z0-9_.]*)?[A-Za-z0-9])?$', type: string}
                    maxProperties: 8
                    type: object
                    x-kubernetes-validations:
                    - {message: Label keys must be in the form of an optional DNS subdomain prefix followed by a required name segment of up to 63 characters., rule: 'self.all(key,
                        key.matches(r"""^([a-z0-9]([-a-z0-9]*[a-z0-9])?(\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*/)?([A-Za-z0-9][-A-Za-z0-9_.]{0,61})?[A-Za-z0-9]$"""))'}
                    - {message: 'If specified, the label key''s prefix must be a DNS subdomain not longer than 253 characters in total.', rule: 'self.all(key, key.split("/")[0].size()
                        < 253)'}
                  parametersRef:
                    properties:
                      group: &id004 {maxLength: 253, pattern: '^$|^[a-z0-9]([-a-z0-9]*[a-z0-9])?(\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*$', type: string}
                      kind: &id001 {maxLength: 63, minLength: 1, pattern: '^[a-zA-Z]([-a-zA-Z0-9]*[a-zA-Z0-9])?$', type: string}
                      name: {maxLength: 253, minLength: 1, type: string}
                    required: [group, kind, name]
                    type: object
                type: object
              listeners:
                items:
                  properties:
                    allowedRoutes:
                      default:
                        namespaces: {from: Same}
                      properties:
                        kinds: &id012
                          items:
                            properties:
                              group: {default: gateway.networking.k8s.io, maxLength: 253, pattern: '^$|^[a-z0-9]([-a-z0-9]*[a-z0-9])?(\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*$',
                                type: string}
                              kind: *id001
                            required: [kind]
                            type: object
                          maxItems: 8
                          type: array
                          x-kubernetes-list-type: atomic
                        namespaces:
                          default: {from: Same}
                          properties:
                            from:
                              default: Same
                              enum: [All, Selector, Same]
                              type: string
                            selector: *id002
                          type: object
                      type: object
                    hostname: {maxLength: 253, minLength: 1, pattern: '^(\*\.)?[a-z0-9]([-a-z0-9]*[a-z0-9])?(\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*$', type: string}
                    name: &id011 {maxLength: 253, minLength: 1, pattern: '^[a-z0-9]([-a-z0-9]*[a-z0-9])?(\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*$', type: string}
                    port: {format: int32, maximum: 65535, minimum: 1, type: integer}
                    protocol: {maxLength: 255, minLength: 1, pattern: '^[a-zA-Z0-9]([-a-zA-Z0-9]*[a-zA-Z0-9])?$|[a-z0-9]([-a-z0-9]*[a-z0-9])?(\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*\/[A-Za-z0-9]+$',
                      type: string}
                    tls:
                      properties:
                        certificateRefs:
                          items: &id003
                            properties:
                              group: {default: '', maxLength: 253, pattern: '^$|^[a-z0-9]([-a-z0-9]*[a-z0-9])?(\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*$', type: string}
                              kind: {default: Secret, maxLength: 63, minLength: 1, pattern: '^[a-zA-Z]([-a-zA-Z0-9]*[a-zA-Z0-9])?$', type: string}
                              name: {maxLength: 253, minLength: 1, type: string}
                              namespace: &id005 {maxLength: 63, minLength: 1, pattern: '^[a-z0-9]([-a-z0-9]*[a-z0-9])?$', type: string}
                            required: [name]
                            type: object
                          maxItems: 64
                          type: array
                          x-kubernetes-list-type: atomic
                        mode:
                          default: Terminate
                          enum: [Terminate, Passthrough]
                          type: string
                        options:
                          additionalProperties: {maxLength: 4096, minLength: 0, type: string}
                          maxProperties: 16
                          type: object
                      type: object
                      x-kubernetes-validations:
                      - {message: certificateRefs or options must be specified when mode is Terminate, rule: 'self.mode == ''Terminate'' ? size(self.certificateRefs)
                          > 0 || size(self.options) > 0 : true'}
                  required: [name, port, protocol]
                  type: object
                maxItems: 64
                minItems: 1
                type: array
                x-kubernetes-list-map-keys: [name]
                x-kubernetes-list-type: map
                x-kubernetes-validations:
                - {message: 'tls must not be specified for protocols [''HTTP'', ''TCP'', ''UDP'']', rule: 'self.all(l, l.protocol in [''HTTP'', ''TCP'', ''UDP'']
                    ? !has(l.tls) : true)'}
                - {message: tls mode must be Terminate for protocol HTTPS, rule: 'self.all(l, (l.protocol == ''HTTPS'' && has(l.tls)) ? (l.tls.mode == '''' || l.tls.mode
                    == ''Terminate'') : true)'}
                - {message: tls mode must be set for protocol TLS, rule: 'self.all(l, (l.protocol == ''TLS'' ? has(l.tls) && has(l.tls.mode) && l.tls.mode != ''''
                    : true))'}
                - {message: 'hostname must not be specified for protocols [''TCP'', ''UDP'']', rule: 'self.all(l, l.protocol in [''TCP'', ''UDP'']  ? (!has(l.hostname)
                    || l.hostname == '''') : true)'}
                - {message: Listener name must be unique within the Gateway, rule: 'self.all(l1, self.exists_one(l2, l1.name == l2.name))'}
                - {message: 'Combination of port, protocol and hostname must be unique for each listener', rule: 'self.all(l1, self.exists_one(l2, l1.port == l2.port
                    && l1.protocol == l2.protocol && (has(l1.hostname) && has(l2.hostname) ? l1.hostname == l2.hostname : !has(l1.hostname) && !has(l2.hostname))))'}
              tls:
                properties:
                  backend:
                    properties:
                      clientCertificateRef: *id003
                    type: object
                  frontend:
                    properties:
                      default: &id006
                        properties:
                          validation:
                            properties:
                              caCertificateRefs:
                                items:
                                  properties:
                                    group: *id004
                                    kind: *id001
                                    name: {maxLength: 253, minLength: 1, type: string}
                                    namespace: *id005
                                  required: [group, kind, name]
                                  type: object
                                maxItems: 16
                                minItems: 1
                                type: array
                                x-kubernetes-list-type: atomic
                              mode:
                                default: AllowValidOnly
                                enum: [AllowValidOnly, AllowInsecureFallback]
                                type: string
                            required: [caCertificateRefs]
                            type: object
                        type: object
                      perPort:
                        items:
                          properties:
                            port: {format: int32, maximum: 65535, minimum: 1, type: integer}
                            tls: *id006
                          required: [port, tls]
                          type: object
                        maxItems: 64
                        type: array
                        x-kubernetes-list-map-keys: [port]
                        x-kubernetes-list-type: map
                        x-kubernetes-validations:
                        - {message: Port for TLS configuration must be unique within the Gateway, rule: 'self.all(t1, self.exists_one(t2, t1.port == t2.port))'}
                    required: [default]
                    type: object
                type: object
            required: [gatewayClassName, listeners]
            type: object
          status:
            default:
              conditions: &id009
              - {lastTransitionTime: '1970-01-01T00:00:00Z', message: Waiting for controller, reason: Pending, status: Unknown, type: Accepted}
              - {lastTransitionTime: '1970-01-01T00:00:00Z', message: Waiting for controller, reason: Pending, status: Unknown, type: Programmed}
            properties:
              addresses:
                items:
                  oneOf: *id007
                  properties:
                    type: *id008
                    value: {maxLength: 253, minLength: 1, type: string}
                  required: [value]
                  type: object
                  x-kubernetes-validations:
                  - {message: 'Hostname value must only contain valid characters (matching ^(\*\.)?[a-z0-9]([-a-z0-9]*[a-z0-9])?(\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*$)',
                    rule: 'self.type == ''Hostname'' ? self.value.matches(r"""^(\*\.)?[a-z0-9]([-a-z0-9]*[a-z0-9])?(\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*$"""): true'}
                maxItems: 16
                type: array
                x-kubernetes-list-type: atomic
              attachedListenerSets: {format: int32, type: integer}
              conditions:
                default: *id009
                items: &id010
                  properties:
                    lastTransitionTime: {format: date-time, type: string}
                    message: {maxLength: 32768, type: string}
                    observedGeneration: {format: int64, minimum: 0, type: integer}
                    reason: {maxLength: 1024, minLength: 1, pattern: '^[A-Za-z]([A-Za-z0-9_,:]*[A-Za-z0-9_])?$', type: string}
                    status:
                      enum: ['True', 'False', Unknown]
                      type: string
                    type: {maxLength: 316, pattern: '^([a-z0-9]([-a-z0-9]*[a-z0-9])?(\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*/)?(([A-Za-z0-9][-A-Za-z0-9_.]*)?[A-Za-z0-9])$',
                      type: string}
                  required: [lastTransitionTime, message, reason, status, type]
                  type: object
                maxItems: 8
                type: array
                x-kubernetes-list-map-keys: [type]
                x-kubernetes-list-type: map
              listeners:
                items:
                  properties:
                    attachedRoutes: {format: int32, type: integer}
                    conditions:
                      items: *id010
                      maxItems: 8
                      type: array
                      x-kubernetes-list-map-keys: [type]
                      x-kubernetes-list-type: map
                    name: *id011
                    supportedKinds: *id012
                  required: [attachedRoutes, conditions, name]
                  type: object
                maxItems: 64
                type: array
                x-kubernetes-list-map-keys: [name]
                x-kubernetes-list-type: map
            type: object
        required: [spec]
        type: object
    served: true
    storage: true
    subresources:
      status: {}
  - additionalPrinterColumns: *id013
    name: v1beta1
    schema: *id014
    served: true
    storage: false
    subresources:
      status: {}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: grpcroutes.gateway.networking.k8s.io
  annotations: {api-approved.kubernetes.io: 'https://github.com/kubernetes-sigs/gateway-api/pull/4530', gateway.networking.k8s.io/bundle-version: v1.6.3, gateway.networking.k8s.io/channel: standard}
spec:
  group: gateway.networking.k8s.io
  names:
    categories: [gateway-api]
    kind: GRPCRoute
    listKind: GRPCRouteList
    plural: grpcroutes
    singular: grpcroute
  scope: Namespaced
  versions:
  - name: v1
    served: true
    storage: true
    additionalPrinterColumns:
    - {jsonPath: .spec.hostnames, name: Hostnames, type: string}
    - {jsonPath: .metadata.creationTimestamp, name: Age, type: date}
    schema:
      openAPIV3Schema:
        properties:
          apiVersion: {type: string}
          kind: {type: string}
          metadata: {type: object}
          spec:
            properties:
              hostnames:
                items: {maxLength: 253, minLength: 1, pattern: '^(\*\.)?[a-z0-9]([-a-z0-9]*[a-z0-9])?(\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*$', type: string}
                maxItems: 16
                type: array
                x-kubernetes-list-type: atomic
              parentRefs:
                items: &id010
                  properties:
                    group: {default: gateway.networking.k8s.io, maxLength: 253, pattern: '^$|^[a-z0-9]([-a-z0-9]*[a-z0-9])?(\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*$', type: string}
                    kind: {default: Gateway, maxLength: 63, minLength: 1, pattern: '^[a-zA-Z]([-a-zA-Z0-9]*[a-zA-Z0-9])?$', type: string}
                    name: {maxLength: 253, minLength: 1, type: string}
                    namespace: &id002 {maxLength: 63, minLength: 1, pattern: '^[a-z0-9]([-a-z0-9]*[a-z0-9])?$', type: string}
                    port: {format: int32, maximum: 65535, minimum: 1, type: integer}
                    sectionName: &id009 {maxLength: 253, minLength: 1, pattern: '^[a-z0-9]([-a-z0-9]*[a-z0-9])?(\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*$', type: string}
                  required: [name]
                  type: object
                maxItems: 32
                type: array
                x-kubernetes-list-type: atomic
                x-kubernetes-validations:
                - {message: sectionName must be specified when parentRefs includes 2 or more references to the same parent, rule: 'self.all(p1, self.all(p2, p1.group
                    == p2.group && p1.kind == p2.kind && p1.name == p2.name && (((!has(p1.__namespace__) || p1.__namespace__ == '''') && (!has(p2.__namespace__) ||
                    p2.__namespace__ == '''')) || (has(p1.__namespace__) && has(p2.__namespace__) && p1.__namespace__ == p2.__namespace__ )) ? ((!has(p1.sectionName)
                    || p1.sectionName == '''') == (!has(p2.sectionName) || p2.sectionName == '''')) : true))'}
                - {message: sectionName must be unique when parentRefs includes 2 or more references to the same parent, rule: 'self.all(p1, self.exists_one(p2, p1.group
                    == p2.group && p1.kind == p2.kind && p1.name == p2.name && (((!has(p1.__namespace__) || p1.__namespace__ == '''') && (!has(p2.__namespace__) ||
                    p2.__namespace__ == '''')) || (has(p1.__namespace__) && has(p2.__namespace__) && p1.__namespace__ == p2.__namespace__ )) && (((!has(p1.sectionName)
                    || p1.sectionName == '''') && (!has(p2.sectionName) || p2.sectionName == '''')) || (has(p1.sectionName) && has(p2.sectionName) && p1.sectionName
                    == p2.sectionName))))'}
              rules:
                items:
                  properties:
                    backendRefs:
                      items:
                        properties:
                          filters: &id007
                            items:
                              properties:
                                extensionRef:
                                  properties:
                                    group: {maxLength: 253, pattern: '^$|^[a-z0-9]([-a-z0-9]*[a-z0-9])?(\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*$', type: string}
                                    kind: {maxLength: 63, minLength: 1, pattern: '^[a-zA-Z]([-a-zA-Z0-9]*[a-zA-Z0-9])?$', type: string}
                                    name: {maxLength: 253, minLength: 1, type: string}
                                  required: [group, kind, name]
                                  type: object
                                requestHeaderModifier: &id003
                                  properties:
                                    add: &id001
                                      items:
                                        properties:
                                          name: &id008 {maxLength: 256, minLength: 1, pattern: '^[A-Za-z0-9!#$%&''*+\-.^_\x60|~]+$', type: string}
                                          value: {maxLength: 4096, minLength: 1, type: string}
                                        required: [name, value]
                                        type: object
                                      maxItems: 16
                                      type: array
                                      x-kubernetes-list-map-keys: [name]
                                      x-kubernetes-list-type: map
                                    remove:
                                      items: {type: string}
                                      maxItems: 16
                                      type: array
                                      x-kubernetes-list-type: set
                                    set: *id001
                                  type: object
                                requestMirror:
                                  properties:
                                    backendRef:
                                      properties:
                                        group: &id004 {default: '', maxLength: 253, pattern: '^$|^[a-z0-9]([-a-z0-9]*[a-z0-9])?(\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*$',
                                          type: string}
                                        kind: &id005 {default: Service, maxLength: 63, minLength: 1, pattern: '^[a-zA-Z]([-a-zA-Z0-9]*[a-zA-Z0-9])?$', type: string}
                                        name: {maxLength: 253, minLength: 1, type: string}
                                        namespace: *id002
                                        port: {format: int32, maximum: 65535, minimum: 1, type: integer}
                                      required: [name]
                                      type: object
                                      x-kubernetes-validations: &id006
                                      - {message: Must have port for Service reference, rule: '(size(self.group) == 0 && self.kind == ''Service'') ? has(self.port)
                                          : true'}
                                    fraction:
                                      properties:
                                        denominator: {default: 100, format: int32, minimum: 1, type: integer}
                                        numerator: {format: int32, minimum: 0, type: integer}
                                      required: [numerator]
                                      type: object
                                      x-kubernetes-validations:
                                      - {message: numerator must be less than or equal to denominator, rule: self.numerator <= self.denominator}
                                    percent: {format: int32, maximum: 100, minimum: 0, type: integer}
                                  required: [backendRef]
                                  type: object
                                  x-kubernetes-validations:
                                  - {message: Only one of percent or fraction may be specified in HTTPRequestMirrorFilter, rule: '!(has(self.percent) && has(self.fraction))'}
                                responseHeaderModifier: *id003
                                type:
                                  enum: [ResponseHeaderModifier, RequestHeaderModifier, RequestMirror, ExtensionRef]
                                  type: string
                              type: object
                              required: [type]
                              x-kubernetes-validations:
                              - {message: filter.requestHeaderModifier must be nil if the filter.type is not RequestHeaderModifier, rule: '!(has(self.requestHeaderModifier)
                                  && self.type != ''RequestHeaderModifier'')'}
                              - {message: filter.requestHeaderModifier must be specified for RequestHeaderModifier filter.type, rule: '!(!has(self.requestHeaderModifier)
                                  && self.type == ''RequestHeaderModifier'')'}
                              - {message: filter.responseHeaderModifier must be nil if the filter.type is not ResponseHeaderModifier, rule: '!(has(self.responseHeaderModifier)
                                  && self.type != ''ResponseHeaderModifier'')'}
                              - {message: filter.responseHeaderModifier must be specified for ResponseHeaderModifier filter.type, rule: '!(!has(self.responseHeaderModifier)
                                  && self.type == ''ResponseHeaderModifier'')'}
                              - {message: filter.requestMirror must be nil if the filter.type is not RequestMirror, rule: '!(has(self.requestMirror) && self.type
                                  != ''RequestMirror'')'}
                              - {message: filter.requestMirror must be specified for RequestMirror filter.type, rule: '!(!has(self.requestMirror) && self.type ==
                                  ''RequestMirror'')'}
                              - {message: filter.extensionRef must be nil if the filter.type is not ExtensionRef, rule: '!(has(self.extensionRef) && self.type !=
                                  ''ExtensionRef'')'}
                              - {message: filter.extensionRef must be specified for ExtensionRef filter.type, rule: '!(!has(self.extensionRef) && self.type == ''ExtensionRef'')'}
                            type: array
                            maxItems: 16
                            x-kubernetes-list-type: atomic
                            x-kubernetes-validations:
                            - {message: RequestHeaderModifier filter cannot be repeated, rule: 'self.filter(f, f.type == ''RequestHeaderModifier'').size() <= 1'}
                            - {message: ResponseHeaderModifier filter cannot be repeated, rule: 'self.filter(f, f.type == ''ResponseHeaderModifier'').size() <= 1'}
                          group: *id004
                          kind: *id005
                          name: {maxLength: 253, minLength: 1, type: string}
                          namespace: *id002
                          port: {format: int32, maximum: 65535, minimum: 1, type: integer}
                          weight: {default: 1, format: int32, maximum: 1000000, minimum: 0, type: integer}
                        required: [name]
                        type: object
                        x-kubernetes-validations: *id006
                      maxItems: 16
                      type: array
                      x-kubernetes-list-type: atomic
                    filters: *id007
                    matches:
                      items:
                        properties:
                          headers:
                            items:
                              properties:
                                name: *id008
                                type:
                                  default: Exact
                                  enum: [Exact, RegularExpression]
                                  type: string
                                value: {maxLength: 4096, minLength: 1, type: string}
                              required: [name, value]
                              type: object
                            maxItems: 16
                            type: array
                            x-kubernetes-list-map-keys: [name]
                            x-kubernetes-list-type: map
                          method:
                            properties:
                              method: {maxLength: 1024, type: string}
                              service: {maxLength: 1024, type: string}
                              type:
                                default: Exact
                                enum: [Exact, RegularExpression]
                                type: string
                            type: object
                            x-kubernetes-validations:
                            - {message: One or both of 'service' or 'method' must be specified, rule: 'has(self.type) ? has(self.service) || has(self.method) : true'}
                            - {message: 'service must only contain valid characters (matching ^(?i)\.?[a-z_][a-z_0-9]*(\.[a-z_][a-z_0-9]*)*$)', rule: '(!has(self.type)
                                || self.type == ''Exact'') && has(self.service) ? self.service.matches(r"""^(?i)\.?[a-z_][a-z_0-9]*(\.[a-z_][a-z_0-9]*)*$"""): true'}
                            - {message: 'method must only contain valid characters (matching ^[A-Za-z_][A-Za-z_0-9]*$)', rule: '(!has(self.type) || self.type == ''Exact'')
                                && has(self.method) ? self.method.matches(r"""^[A-Za-z_][A-Za-z_0-9]*$"""): true'}
                        type: object
                      type: array
                      maxItems: 64
                      x-kubernetes-list-type: atomic
                    name: *id009
                  type: object
                type: array
                maxItems: 16
                x-kubernetes-list-type: atomic
                x-kubernetes-validations:
                - {message: 'While 16 rules and 64 matches per rule are allowed, the total number of matches across all rules in a route must be less than 128', rule: '(self.size()
                    > 0 ? (has(self[0].matches) ? self[0].matches.size() : 0) : 0) + (self.size() > 1 ? (has(self[1].matches) ? self[1].matches.size() : 0) : 0) +
                    (self.size() > 2 ? (has(self[2].matches) ? self[2].matches.size() : 0) : 0) + (self.size() > 3 ? (has(self[3].matches) ? self[3].matches.size()
                    : 0) : 0) + (self.size() > 4 ? (has(self[4].matches) ? self[4].matches.size() : 0) : 0) + (self.size() > 5 ? (has(self[5].matches) ? self[5].matches.size()
                    : 0) : 0) + (self.size() > 6 ? (has(self[6].matches) ? self[6].matches.size() : 0) : 0) + (self.size() > 7 ? (has(self[7].matches) ? self[7].matches.size()
                    : 0) : 0) + (self.size() > 8 ? (has(self[8].matches) ? self[8].matches.size() : 0) : 0) + (self.size() > 9 ? (has(self[9].matches) ? self[9].matches.size()
                    : 0) : 0) + (self.size() > 10 ? (has(self[10].matches) ? self[10].matches.size() : 0) : 0) + (self.size() > 11 ? (has(self[11].matches) ? self[11].matches.size()
                    : 0) : 0) + (self.size() > 12 ? (has(self[12].matches) ? self[12].matches.size() : 0) : 0) + (self.size() > 13 ? (has(self[13].matches) ? self[13].matches.size()
                    : 0) : 0) + (self.size() > 14 ? (has(self[14].matches) ? self[14].matches.size() : 0) : 0) + (self.size() > 15 ? (has(self[15].matches) ? self[15].matches.size()
                    : 0) : 0) <= 128'}
            type: object
          status:
            properties:
              parents:
                items:
                  properties:
                    conditions:
                      items:
                        properties:
                          lastTransitionTime: {format: date-time, type: string}
                          message: {maxLength: 32768, type: string}
                          observedGeneration: {format: int64, minimum: 0, type: integer}
                          reason: {maxLength: 1024, minLength: 1, pattern: '^[A-Za-z]([A-Za-z0-9_,:]*[A-Za-z0-9_])?$', type: string}
                          status:
                            enum: ['True', 'False', Unknown]
                            type: string
                          type: {maxLength: 316, pattern: '^([a-z0-9]([-a-z0-9]*[a-z0-9])?(\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*/)?(([A-Za-z0-9][-A-Za-z0-9_.]*)?[A-Za-z0-9])$',
                            type: string}
                        required: [lastTransitionTime, message, reason, status, type]
                        type: object
                      maxItems: 8
                      minItems: 1
                      type: array
                      x-kubernetes-list-map-keys: [type]
                      x-kubernetes-list-type: map
                    controllerName: {maxLength: 253, minLength: 1, pattern: '^[a-z0-9]([-a-z0-9]*[a-z0-9])?(\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*\/[A-Za-z0-9\/\-._~%!$&''()*+,;=:]+$',
                      type: string}
                    parentRef: *id010
                  required: [conditions, controllerName, parentRef]
                  type: object
                maxItems: 32
                type: array
                x-kubernetes-list-type: atomic
            required: [parents]
            type: object
        type: object
        required: [spec]
    subresources:
      status: {}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: httproutes.gateway.networking.k8s.io
  annotations: {api-approved.kubernetes.io: 'https://github.com/kubernetes-sigs/gateway-api/pull/4530', gateway.networking.k8s.io/bundle-version: v1.6.3, gateway.networking.k8s.io/channel: standard}
spec:
  group: gateway.networking.k8s.io
  names:
    categories: [gateway-api]
    kind: HTTPRoute
    listKind: HTTPRouteList
    plural: httproutes
    singular: httproute
  scope: Namespaced
  versions:
  - additionalPrinterColumns: &id012
    - {jsonPath: .spec.hostnames, name: Hostnames, type: string}
    - {jsonPath: .metadata.creationTimestamp, name: Age, type: date}
    name: v1
    schema: &id013
      openAPIV3Schema:
        properties:
          apiVersion: {type: string}
          kind: {type: string}
          metadata: {type: object}
          spec:
            properties:
              hostnames:
                items: {maxLength: 253, minLength: 1, pattern: '^(\*\.)?[a-z0-9]([-a-z0-9]*[a-z0-9])?(\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*$', type: string}
                maxItems: 16
                type: array
                x-kubernetes-list-type: atomic
              parentRefs:
                items: &id011
                  properties:
                    group: {default: gateway.networking.k8s.io, maxLength: 253, pattern: '^$|^[a-z0-9]([-a-z0-9]*[a-z0-9])?(\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*$', type: string}
                    kind: {default: Gateway, maxLength: 63, minLength: 1, pattern: '^[a-zA-Z]([-a-zA-Z0-9]*[a-zA-Z0-9])?$', type: string}
                    name: {maxLength: 253, minLength: 1, type: string}
                    namespace: &id003 {maxLength: 63, minLength: 1, pattern: '^[a-z0-9]([-a-z0-9]*[a-z0-9])?$', type: string}
                    port: {format: int32, maximum: 65535, minimum: 1, type: integer}
                    sectionName: &id004 {maxLength: 253, minLength: 1, pattern: '^[a-z0-9]([-a-z0-9]*[a-z0-9])?(\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*$', type: string}
                  required: [name]
                  type: object
                maxItems: 32
                type: array
                x-kubernetes-list-type: atomic
                x-kubernetes-validations:
                - {message: sectionName must be specified when parentRefs includes 2 or more references to the same parent, rule: 'self.all(p1, self.all(p2, p1.group
                    == p2.group && p1.kind == p2.kind && p1.name == p2.name && (((!has(p1.__namespace__) || p1.__namespace__ == '''') && (!has(p2.__namespace__) ||
                    p2.__namespace__ == '''')) || (has(p1.__namespace__) && has(p2.__namespace__) && p1.__namespace__ == p2.__namespace__ )) ? ((!has(p1.sectionName)
                    || p1.sectionName == '''') == (!has(p2.sectionName) || p2.sectionName == '''')) : true))'}
                - {message: sectionName must be unique when parentRefs includes 2 or more references to the same parent, rule: 'self.all(p1, self.exists_one(p2, p1.group
                    == p2.group && p1.kind == p2.kind && p1.name == p2.name && (((!has(p1.__namespace__) || p1.__namespace__ == '''') && (!has(p2.__namespace__) ||
                    p2.__namespace__ == '''')) || (has(p1.__namespace__) && has(p2.__namespace__) && p1.__namespace__ == p2.__namespace__ )) && (((!has(p1.sectionName)
                    || p1.sectionName == '''') && (!has(p2.sectionName) || p2.sectionName == '''')) || (has(p1.sectionName) && has(p2.sectionName) && p1.sectionName
                    == p2.sectionName))))'}
              rules:
                default:
                - matches:
                  - path: {type: PathPrefix, value: /}
                items:
                  properties:
                    backendRefs:
                      items:
                        properties:
                          filters: &id010
                            items:
                              properties:
                                cors:
                                  properties:
                                    allowCredentials: {type: boolean}
                                    allowHeaders:
                                      items: &id001 {maxLength: 256, minLength: 1, pattern: '^[A-Za-z0-9!#$%&''*+\-.^_\x60|~]+$', type: string}
                                      maxItems: 64
                                      type: array
                                      x-kubernetes-list-type: set
                                      x-kubernetes-validations:
                                      - {message: AllowHeaders cannot contain '*' alongside other methods, rule: '!(''*'' in self && self.size() > 1)'}
                                    allowMethods:
                                      items:
                                        enum: [GET, HEAD, POST, PUT, DELETE, CONNECT, OPTIONS, TRACE, PATCH, '*']
                                        type: string
                                      maxItems: 9
                                      type: array
                                      x-kubernetes-list-type: set
                                      x-kubernetes-validations:
                                      - {message: AllowMethods cannot contain '*' alongside other methods, rule: '!(''*'' in self && self.size() > 1)'}
                                    allowOrigins:
                                      items: {maxLength: 253, minLength: 1, pattern: '(^\*$)|(^(http(s)?):\/\/(((\*\.)?([a-zA-Z0-9\-]+\.)*[a-zA-Z0-9-]+|\*)(:([0-9]{1,5}))?)$)',
                                        type: string}
                                      maxItems: 64
                                      type: array
                                      x-kubernetes-list-type: set
                                      x-kubernetes-validations:
                                      - {message: AllowOrigins cannot contain '*' alongside other origins, rule: '!(''*'' in self && self.size() > 1)'}
                                    exposeHeaders:
                                      items: *id001
                                      maxItems: 64
                                      type: array
                                      x-kubernetes-list-type: set
                                    maxAge: {default: 5, format: int32, minimum: 1, type: integer}
                                  type: object
                                extensionRef:
                                  properties:
                                    group: {maxLength: 253, pattern: '^$|^[a-z0-9]([-a-z0-9]*[a-z0-9])?(\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*$', type: string}
                                    kind: {maxLength: 63, minLength: 1, pattern: '^[a-zA-Z]([-a-zA-Z0-9]*[a-zA-Z0-9])?$', type: string}
                                    name: {maxLength: 253, minLength: 1, type: string}
                                  required: [group, kind, name]
                                  type: object
                                requestHeaderModifier: &id005
                                  properties:
                                    add: &id002
                                      items:
                                        properties:
                                          name: *id001
                                          value: {maxLength: 4096, minLength: 1, type: string}
                                        required: [name, value]
                                        type: object
                                      maxItems: 16
                                      type: array
                                      x-kubernetes-list-map-keys: [name]
                                      x-kubernetes-list-type: map
                                    remove:
                                      items: {type: string}
                                      maxItems: 16
                                      type: array
                                      x-kubernetes-list-type: set
                                    set: *id002
                                  type: object
                                requestMirror:
                                  properties:
                                    backendRef:
                                      properties:
                                        group: &id007 {default: '', maxLength: 253, pattern: '^$|^[a-z0-9]([-a-z0-9]*[a-z0-9])?(\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*$',
                                          type: string}
                                        kind: &id008 {default: Service, maxLength: 63, minLength: 1, pattern: '^[a-zA-Z]([-a-zA-Z0-9]*[a-zA-Z0-9])?$', type: string}
                                        name: {maxLength: 253, minLength: 1, type: string}
                                        namespace: *id003
                                        port: {format: int32, maximum: 65535, minimum: 1, type: integer}
                                      required: [name]
                                      type: object
                                      x-kubernetes-validations: &id009
                                      - {message: Must have port for Service reference, rule: '(size(self.group) == 0 && self.kind == ''Service'') ? has(self.port)
                                          : true'}
                                    fraction:
                                      properties:
                                        denominator: {default: 100, format: int32, minimum: 1, type: integer}
                                        numerator: {format: int32, minimum: 0, type: integer}
                                      required: [numerator]
                                      type: object
                                      x-kubernetes-validations:
                                      - {message: numerator must be less than or equal to denominator, rule: self.numerator <= self.denominator}
                                    percent: {format: int32, maximum: 100, minimum: 0, type: integer}
                                  required: [backendRef]
                                  type: object
                                  x-kubernetes-validations:
                                  - {message: Only one of percent or fraction may be specified in HTTPRequestMirrorFilter, rule: '!(has(self.percent) && has(self.fraction))'}
                                requestRedirect:
                                  properties:
                                    hostname: *id004
                                    path: &id006
                                      properties:
                                        replaceFullPath: {maxLength: 1024, type: string}
                                        replacePrefixMatch: {maxLength: 1024, type: string}
                                        type:
                                          enum: [ReplaceFullPath, ReplacePrefixMatch]
                                          type: string
                                      required: [type]
                                      type: object
                                      x-kubernetes-validations:
                                      - {message: replaceFullPath must be specified when type is set to 'ReplaceFullPath', rule: 'self.type == ''ReplaceFullPath''
                                          ? has(self.replaceFullPath) : true'}
                                      - {message: type must be 'ReplaceFullPath' when replaceFullPath is set, rule: 'has(self.replaceFullPath) ? self.type == ''ReplaceFullPath''
                                          : true'}
                                      - {message: replacePrefixMatch must be specified when type is set to 'ReplacePrefixMatch', rule: 'self.type == ''ReplacePrefixMatch''
                                          ? has(self.replacePrefixMatch) : true'}
                                      - {message: type must be 'ReplacePrefixMatch' when replacePrefixMatch is set, rule: 'has(self.replacePrefixMatch) ? self.type
                                          == ''ReplacePrefixMatch'' : true'}
                                    port: {format: int32, maximum: 65535, minimum: 1, type: integer}
                                    scheme:
                                      enum: [http, https]
                                      type: string
                                    statusCode:
                                      default: 302
                                      enum: [301, 302, 303, 307, 308]
                                      type: integer
                                  type: object
                                responseHeaderModifier: *id005
                                type:
                                  enum: [RequestHeaderModifier, ResponseHeaderModifier, RequestMirror, RequestRedirect, URLRewrite, ExtensionRef, CORS]
                                  type: string
                                urlRewrite:
                                  properties:
                                    hostname: *id004
                                    path: *id006
                                  type: object
                              required: [type]
                              type: object
                              x-kubernetes-validations:
                              - {message: filter.cors must be nil if the filter.type is not CORS, rule: '!(has(self.cors) && self.type != ''CORS'')'}
                              - {message: filter.cors must be specified for CORS filter.type, rule: '!(!has(self.cors) && self.type == ''CORS'')'}
                              - {message: filter.requestHeaderModifier must be nil if the filter.type is not RequestHeaderModifier, rule: '!(has(self.requestHeaderModifier)
                                  && self.type != ''RequestHeaderModifier'')'}
                              - {message: filter.requestHeaderModifier must be specified for RequestHeaderModifier filter.type, rule: '!(!has(self.requestHeaderModifier)
                                  && self.type == ''RequestHeaderModifier'')'}
                              - {message: filter.responseHeaderModifier must be nil if the filter.type is not ResponseHeaderModifier, rule: '!(has(self.responseHeaderModifier)
                                  && self.type != ''ResponseHeaderModifier'')'}
                              - {message: filter.responseHeaderModifier must be specified for ResponseHeaderModifier filter.type, rule: '!(!has(self.responseHeaderModifier)
                                  && self.type == ''ResponseHeaderModifier'')'}
                              - {message: filter.requestMirror must be nil if the filter.type is not RequestMirror, rule: '!(has(self.requestMirror) && self.type
                                  != ''RequestMirror'')'}
                              - {message: filter.requestMirror must be specified for RequestMirror filter.type, rule: '!(!has(self.requestMirror) && self.type ==
                                  ''RequestMirror'')'}
                              - {message: filter.requestRedirect must be nil if the filter.type is not RequestRedirect, rule: '!(has(self.requestRedirect) && self.type
                                  != ''RequestRedirect'')'}
                              - {message: filter.requestRedirect must be specified for RequestRedirect filter.type, rule: '!(!has(self.requestRedirect) && self.type
                                  == ''RequestRedirect'')'}
                              - {message: filter.urlRewrite must be nil if the filter.type is not URLRewrite, rule: '!(has(self.urlRewrite) && self.type != ''URLRewrite'')'}
                              - {message: filter.urlRewrite must be specified for URLRewrite filter.type, rule: '!(!has(self.urlRewrite) && self.type == ''URLRewrite'')'}
                              - {message: filter.extensionRef must be nil if the filter.type is not ExtensionRef, rule: '!(has(self.extensionRef) && self.type !=
                                  ''ExtensionRef'')'}
                              - {message: filter.extensionRef must be specified for ExtensionRef filter.type, rule: '!(!has(self.extensionRef) && self.type == ''ExtensionRef'')'}
                            maxItems: 16
                            type: array
                            x-kubernetes-list-type: atomic
                            x-kubernetes-validations:
                            - {message: 'May specify either httpRouteFilterRequestRedirect or httpRouteFilterRequestRewrite, but not both', rule: '!(self.exists(f,
                                f.type == ''RequestRedirect'') && self.exists(f, f.type == ''URLRewrite''))'}
                            - {message: CORS filter cannot be repeated, rule: 'self.filter(f, f.type == ''CORS'').size() <= 1'}
                            - {message: RequestHeaderModifier filter cannot be repeated, rule: 'self.filter(f, f.type == ''RequestHeaderModifier'').size() <= 1'}
                            - {message: ResponseHeaderModifier filter cannot be repeated, rule: 'self.filter(f, f.type == ''ResponseHeaderModifier'').size() <= 1'}
                            - {message: RequestRedirect filter cannot be repeated, rule: 'self.filter(f, f.type == ''RequestRedirect'').size() <= 1'}
                            - {message: URLRewrite filter cannot be repeated, rule: 'self.filter(f, f.type == ''URLRewrite'').size() <= 1'}
                          group: *id007
                          kind: *id008
                          name: {maxLength: 253, minLength: 1, type: string}
                          namespace: *id003
                          port: {format: int32, maximum: 65535, minimum: 1, type: integer}
                          weight: {default: 1, format: int32, maximum: 1000000, minimum: 0, type: integer}
                        required: [name]
                        type: object
                        x-kubernetes-validations: *id009
                      maxItems: 16
                      type: array
                      x-kubernetes-list-type: atomic
                    filters: *id010
                    matches:
                      default:
                      - path: {type: PathPrefix, value: /}
                      items:
                        properties:
                          headers:
                            items:
                              properties:
                                name: *id001
                                type:
                                  default: Exact
                                  enum: [Exact, RegularExpression]
                                  type: string
                                value: {maxLength: 4096, minLength: 1, type: string}
                              required: [name, value]
                              type: object
                            maxItems: 16
                            type: array
                            x-kubernetes-list-map-keys: [name]
                            x-kubernetes-list-type: map
                          method:
                            enum: [GET, HEAD, POST, PUT, DELETE, CONNECT, OPTIONS, TRACE, PATCH]
                            type: string
                          path:
                            default: {type: PathPrefix, value: /}
                            properties:
                              type:
                                default: PathPrefix
                                enum: [Exact, PathPrefix, RegularExpression]
                                type: string
                              value: {default: /, maxLength: 1024, type: string}
                            type: object
                            x-kubernetes-validations:
                            - {message: 'value must be an absolute path and start with ''/'' when type one of [''Exact'', ''PathPrefix'']', rule: '(self.type in [''Exact'',''PathPrefix''])
                                ? self.value.startsWith(''/'') : true'}
                            - {message: 'must not contain ''//'' when type one of [''Exact'', ''PathPrefix'']', rule: '(self.type in [''Exact'',''PathPrefix'']) ?
                                !self.value.contains(''//'') : true'}
                            - {message: 'must not contain ''/./'' when type one of [''Exact'', ''PathPrefix'']', rule: '(self.type in [''Exact'',''PathPrefix''])
                                ? !self.value.contains(''/./'') : true'}
                            - {message: 'must not contain ''/../'' when type one of [''Exact'', ''PathPrefix'']', rule: '(self.type in [''Exact'',''PathPrefix''])
                                ? !self.value.contains(''/../'') : true'}
                            - {message: 'must not contain ''%2f'' when type one of [''Exact'', ''PathPrefix'']', rule: '(self.type in [''Exact'',''PathPrefix''])
                                ? !self.value.contains(''%2f'') : true'}
                            - {message: 'must not contain ''%2F'' when type one of [''Exact'', ''PathPrefix'']', rule: '(self.type in [''Exact'',''PathPrefix''])
                                ? !self.value.contains(''%2F'') : true'}
                            - {message: 'must not contain ''#'' when type one of [''Exact'', ''PathPrefix'']', rule: '(self.type in [''Exact'',''PathPrefix'']) ?
                                !self.value.contains(''#'') : true'}
                            - {message: 'must not end with ''/..'' when type one of [''Exact'', ''PathPrefix'']', rule: '(self.type in [''Exact'',''PathPrefix''])
                                ? !self.value.endsWith(''/..'') : true'}
                            - {message: 'must not end with ''/.'' when type one of [''Exact'', ''PathPrefix'']', rule: '(self.type in [''Exact'',''PathPrefix''])
                                ? !self.value.endsWith(''/.'') : true'}
                            - {message: 'type must be one of [''Exact'', ''PathPrefix'', ''RegularExpression'']', rule: 'self.type in [''Exact'',''PathPrefix''] ||
                                self.type == ''RegularExpression'''}
                            - {message: 'must only contain valid characters (matching ^(?:[-A-Za-z0-9/._~!$&''()*+,;=:@]|[%][0-9a-fA-F]{2})+$) for types [''Exact'',
                                ''PathPrefix'']', rule: '(self.type in [''Exact'',''PathPrefix'']) ? self.value.matches(r"""^(?:[-A-Za-z0-9/._~!$&''()*+,;=:@]|[%][0-9a-fA-F]{2})+$""")
                                : true'}
                          queryParams:
                            items:
                              properties:
                                name: *id001
                                type:
                                  default: Exact
                                  enum: [Exact, RegularExpression]
                                  type: string
                                value: {maxLength: 1024, minLength: 1, type: string}
                              required: [name, value]
                              type: object
                            maxItems: 16
                            type: array
                            x-kubernetes-list-map-keys: [name]
                            x-kubernetes-list-type: map
                        type: object
                      maxItems: 64
                      type: array
                      x-kubernetes-list-type: atomic
                    name: *id004
                    timeouts:
                      properties:
                        backendRequest: {pattern: '^([0-9]{1,5}(h|m|s|ms)){1,4}$', type: string}
                        request: {pattern: '^([0-9]{1,5}(h|m|s|ms)){1,4}$', type: string}
                      type: object
                      x-kubernetes-validations:
                      - {message: backendRequest timeout cannot be longer than request timeout, rule: '!(has(self.request) && has(self.backendRequest) && duration(self.request)
                          != duration(''0s'') && duration(self.backendRequest) > duration(self.request))'}
                  type: object
                  x-kubernetes-validations:
                  - {message: RequestRedirect filter must not be used together with backendRefs, rule: '(has(self.backendRefs) && size(self.backendRefs) > 0) ? (!has(self.filters)
                      || self.filters.all(f, !has(f.requestRedirect))): true'}
                  - {message: 'When using RequestRedirect filter with path.replacePrefixMatch, exactly one PathPrefix match must be specified', rule: '(has(self.filters)
                      && self.filters.exists_one(f, has(f.requestRedirect) && has(f.requestRedirect.path) && f.requestRedirect.path.type == ''ReplacePrefixMatch''
                      && has(f.requestRedirect.path.replacePrefixMatch))) ? ((size(self.matches) != 1 || !has(self.matches[0].path) || self.matches[0].path.type !=
                      ''PathPrefix'') ? false : true) : true'}
                  - {message: 'When using URLRewrite filter with path.replacePrefixMatch, exactly one PathPrefix match must be specified', rule: '(has(self.filters)
                      && self.filters.exists_one(f, has(f.urlRewrite) && has(f.urlRewrite.path) && f.urlRewrite.path.type == ''ReplacePrefixMatch'' && has(f.urlRewrite.path.replacePrefixMatch)))
                      ? ((size(self.matches) != 1 || !has(self.matches[0].path) || self.matches[0].path.type != ''PathPrefix'') ? false : true) : true'}
                  - {message: 'Within backendRefs, when using RequestRedirect filter with path.replacePrefixMatch, exactly one PathPrefix match must be specified',
                    rule: '(has(self.backendRefs) && self.backendRefs.exists_one(b, (has(b.filters) && b.filters.exists_one(f, has(f.requestRedirect) && has(f.requestRedirect.path)
                      && f.requestRedirect.path.type == ''ReplacePrefixMatch'' && has(f.requestRedirect.path.replacePrefixMatch))) )) ? ((size(self.matches) != 1
                      || !has(self.matches[0].path) || self.matches[0].path.type != ''PathPrefix'') ? false : true) : true'}
                  - {message: 'Within backendRefs, When using URLRewrite filter with path.replacePrefixMatch, exactly one PathPrefix match must be specified', rule: '(has(self.backendRefs)
                      && self.backendRefs.exists_one(b, (has(b.filters) && b.filters.exists_one(f, has(f.urlRewrite) && has(f.urlRewrite.path) && f.urlRewrite.path.type
                      == ''ReplacePrefixMatch'' && has(f.urlRewrite.path.replacePrefixMatch))) )) ? ((size(self.matches) != 1 || !has(self.matches[0].path) || self.matches[0].path.type
                      != ''PathPrefix'') ? false : true) : true'}
                maxItems: 16
                minItems: 1
                type: array
                x-kubernetes-list-type: atomic
                x-kubernetes-validations:
                - {message: 'While 16 rules and 64 matches per rule are allowed, the total number of matches across all rules in a route must be less than 128', rule: '(self.size()
                    > 0 ? self[0].matches.size() : 0) + (self.size() > 1 ? self[1].matches.size() : 0) + (self.size() > 2 ? self[2].matches.size() : 0) + (self.size()
                    > 3 ? self[3].matches.size() : 0) + (self.size() > 4 ? self[4].matches.size() : 0) + (self.size() > 5 ? self[5].matches.size() : 0) + (self.size()
                    > 6 ? self[6].matches.size() : 0) + (self.size() > 7 ? self[7].matches.size() : 0) + (self.size() > 8 ? self[8].matches.size() : 0) + (self.size()
                    > 9 ? self[9].matches.size() : 0) + (self.size() > 10 ? self[10].matches.size() : 0) + (self.size() > 11 ? self[11].matches.size() : 0) + (self.size()
                    > 12 ? self[12].matches.size() : 0) + (self.size() > 13 ? self[13].matches.size() : 0) + (self.size() > 14 ? self[14].matches.size() : 0) + (self.size()
                    > 15 ? self[15].matches.size() : 0) <= 128'}
            type: object
          status:
            properties:
              parents:
                items:
                  properties:
                    conditions:
                      items:
                        properties:
                          lastTransitionTime: {format: date-time, type: string}
                          message: {maxLength: 32768, type: string}
                          observedGeneration: {format: int64, minimum: 0, type: integer}
                          reason: {maxLength: 1024, minLength: 1, pattern: '^[A-Za-z]([A-Za-z0-9_,:]*[A-Za-z0-9_])?$', type: string}
                          status:
                            enum: ['True', 'False', Unknown]
                            type: string
                          type: {maxLength: 316, pattern: '^([a-z0-9]([-a-z0-9]*[a-z0-9])?(\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*/)?(([A-Za-z0-9][-A-Za-z0-9_.]*)?[A-Za-z0-9])$',
                            type: string}
                        required: [lastTransitionTime, message, reason, status, type]
                        type: object
                      maxItems: 8
                      minItems: 1
                      type: array
                      x-kubernetes-list-map-keys: [type]
                      x-kubernetes-list-type: map
                    controllerName: {maxLength: 253, minLength: 1, pattern: '^[a-z0-9]([-a-z0-9]*[a-z0-9])?(\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*\/[A-Za-z0-9\/\-._~%!$&''()*+,;=:]+$',
                      type: string}
                    parentRef: *id011
                  required: [conditions, controllerName, parentRef]
                  type: object
                maxItems: 32
                type: array
                x-kubernetes-list-type: atomic
            required: [parents]
            type: object
        required: [spec]
        type: object
    served: true
    storage: true
    subresources:
      status: {}
  - additionalPrinterColumns: *id012
    name: v1beta1
    schema: *id013
    served: true
    storage: false
    subresources:
      status: {}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: listenersets.gateway.networking.k8s.io
  annotations: {api-approved.kubernetes.io: 'https://github.com/kubernetes-sigs/gateway-api/pull/4530', gateway.networking.k8s.io/bundle-version: v1.6.3, gateway.networking.k8s.io/channel: standard}
spec:
  group: gateway.networking.k8s.io
  names:
    categories: [gateway-api]
    kind: ListenerSet
    listKind: ListenerSetList
    plural: listenersets
    singular: listenerset
    shortNames: [lset]
  scope: Namespaced
  versions:
  - name: v1
    served: true
    storage: true
    additionalPrinterColumns:
    - {jsonPath: '.status.conditions[?(@.type=="Accepted")].status', name: Accepted, type: string}
    - {jsonPath: '.status.conditions[?(@.type=="Programmed")].status', name: Programmed, type: string}
    - {jsonPath: .metadata.creationTimestamp, name: Age, type: date}
    schema:
      openAPIV3Schema:
        properties:
          apiVersion: {type: string}
          kind: {type: string}
          metadata: {type: object}
          spec:
            properties:
              listeners:
                items:
                  properties:
                    allowedRoutes:
                      default:
                        namespaces: {from: Same}
                      properties:
                        kinds: &id005
                          items:
                            properties:
                              group: &id001 {default: gateway.networking.k8s.io, maxLength: 253, pattern: '^$|^[a-z0-9]([-a-z0-9]*[a-z0-9])?(\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*$',
                                type: string}
                              kind: {maxLength: 63, minLength: 1, pattern: '^[a-zA-Z]([-a-zA-Z0-9]*[a-zA-Z0-9])?$', type: string}
                            required: [kind]
                            type: object
                          maxItems: 8
                          type: array
                          x-kubernetes-list-type: atomic
                        namespaces:
                          default: {from: Same}
                          properties:
                            from:
                              default: Same
                              enum: [All, Selector, Same]
                              type: string
                            selector:
                              properties:
                                matchExpressions:
                                  items:
                                    properties:
                                      key: {type: string}
                                      operator: {type: string}
                                      values:
                                        items: {type: string}
                                        type: array
                                        x-kubernetes-list-type: atomic
                                    required: [key, operator]
                                    type: object
                                  type: array
                                  x-kubernetes-list-type: atomic
                                matchLabels:
                                  additionalProperties: {type: string}
                                  type: object
                              type: object
                              x-kubernetes-map-type: atomic
                          type: object
                      type: object
                    hostname: {maxLength: 253, minLength: 1, pattern: '^(\*\.)?[a-z0-9]([-a-z0-9]*[a-z0-9])?(\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*$', type: string}
                    name: &id004 {maxLength: 253, minLength: 1, pattern: '^[a-z0-9]([-a-z0-9]*[a-z0-9])?(\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*$', type: string}
                    port: {format: int32, maximum: 65535, minimum: 1, type: integer}
                    protocol: {maxLength: 255, minLength: 1, pattern: '^[a-zA-Z0-9]([-a-zA-Z0-9]*[a-zA-Z0-9])?$|[a-z0-9]([-a-z0-9]*[a-z0-9])?(\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*\/[A-Za-z0-9]+$',
                      type: string}
                    tls:
                      properties:
                        certificateRefs:
                          items:
                            properties:
                              group: {default: '', maxLength: 253, pattern: '^$|^[a-z0-9]([-a-z0-9]*[a-z0-9])?(\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*$', type: string}
                              kind: {default: Secret, maxLength: 63, minLength: 1, pattern: '^[a-zA-Z]([-a-zA-Z0-9]*[a-zA-Z0-9])?$', type: string}
                              name: {maxLength: 253, minLength: 1, type: string}
                              namespace: &id002 {maxLength: 63, minLength: 1, pattern: '^[a-z0-9]([-a-z0-9]*[a-z0-9])?$', type: string}
                            required: [name]
                            type: object
                          maxItems: 64
                          type: array
                          x-kubernetes-list-type: atomic
                        mode:
                          default: Terminate
                          enum: [Terminate, Passthrough]
                          type: string
                        options:
                          additionalProperties: {maxLength: 4096, minLength: 0, type: string}
                          maxProperties: 16
                          type: object
                      type: object
                      x-kubernetes-validations:
                      - {message: certificateRefs or options must be specified when mode is Terminate, rule: 'self.mode == ''Terminate'' ? size(self.certificateRefs)
                          > 0 || size(self.options) > 0 : true'}
                  required: [name, port, protocol]
                  type: object
                maxItems: 64
                minItems: 1
                type: array
                x-kubernetes-list-map-keys: [name]
                x-kubernetes-list-type: map
                x-kubernetes-validations:
                - {message: 'tls must not be specified for protocols [''HTTP'', ''TCP'', ''UDP'']', rule: 'self.all(l, l.protocol in [''HTTP'', ''TCP'', ''UDP'']
                    ? !has(l.tls) : true)'}
                - {message: tls mode must be Terminate for protocol HTTPS, rule: 'self.all(l, (l.protocol == ''HTTPS'' && has(l.tls)) ? (l.tls.mode == '''' || l.tls.mode
                    == ''Terminate'') : true)'}
                - {message: tls mode must be set for protocol TLS, rule: 'self.all(l, (l.protocol == ''TLS'' ? has(l.tls) && has(l.tls.mode) && l.tls.mode != ''''
                    : true))'}
                - {message: 'hostname must not be specified for protocols [''TCP'', ''UDP'']', rule: 'self.all(l, l.protocol in [''TCP'', ''UDP'']  ? (!has(l.hostname)
                    || l.hostname == '''') : true)'}
                - {message: Listener name must be unique within the Gateway, rule: 'self.all(l1, self.exists_one(l2, l1.name == l2.name))'}
                - {message: 'Combination of port, protocol and hostname must be unique for each listener', rule: 'self.all(l1, !has(l1.port) || self.exists_one(l2,
                    has(l2.port) && l1.port == l2.port && l1.protocol == l2.protocol && (has(l1.hostname) && has(l2.hostname) ? l1.hostname == l2.hostname : !has(l1.hostname)
                    && !has(l2.hostname))))'}
              parentRef:
                properties:
                  group: *id001
                  kind: {default: Gateway, maxLength: 63, minLength: 1, pattern: '^[a-zA-Z]([-a-zA-Z0-9]*[a-zA-Z0-9])?$', type: string}
                  name: {maxLength: 253, minLength: 1, type: string}
                  namespace: *id002
                type: object
                required: [name]
            type: object
            required: [listeners, parentRef]
          status:
            properties:
              conditions:
                items: &id003
                  properties:
                    lastTransitionTime: {format: date-time, type: string}
                    message: {maxLength: 32768, type: string}
                    observedGeneration: {format: int64, minimum: 0, type: integer}
                    reason: {maxLength: 1024, minLength: 1, pattern: '^[A-Za-z]([A-Za-z0-9_,:]*[A-Za-z0-9_])?$', type: string}
                    status:
                      enum: ['True', 'False', Unknown]
                      type: string
                    type: {maxLength: 316, pattern: '^([a-z0-9]([-a-z0-9]*[a-z0-9])?(\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*/)?(([A-Za-z0-9][-A-Za-z0-9_.]*)?[A-Za-z0-9])$',
                      type: string}
                  required: [lastTransitionTime, message, reason, status, type]
                  type: object
                type: array
                maxItems: 8
                x-kubernetes-list-map-keys: [type]
                x-kubernetes-list-type: map
                default: &id006
                - {lastTransitionTime: '1970-01-01T00:00:00Z', message: Waiting for controller, reason: Pending, status: Unknown, type: Accepted}
                - {lastTransitionTime: '1970-01-01T00:00:00Z', message: Waiting for controller, reason: Pending, status: Unknown, type: Programmed}
              listeners:
                items:
                  properties:
                    attachedRoutes: {format: int32, type: integer}
                    conditions:
                      items: *id003
                      maxItems: 8
                      type: array
                      x-kubernetes-list-map-keys: [type]
                      x-kubernetes-list-type: map
                    name: *id004
                    supportedKinds: *id005
                  required: [attachedRoutes, conditions, name]
                  type: object
                maxItems: 64
                type: array
                x-kubernetes-list-map-keys: [name]
                x-kubernetes-list-type: map
            type: object
            default:
              conditions: *id006
        type: object
        required: [spec]
    subresources:
      status: {}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: referencegrants.gateway.networking.k8s.io
  annotations: {api-approved.kubernetes.io: 'https://github.com/kubernetes-sigs/gateway-api/pull/4530', gateway.networking.k8s.io/bundle-version: v1.6.3, gateway.networking.k8s.io/channel: standard}
spec:
  group: gateway.networking.k8s.io
  names:
    categories: [gateway-api]
    kind: ReferenceGrant
    listKind: ReferenceGrantList
    plural: referencegrants
    singular: referencegrant
    shortNames: [refgrant]
  scope: Namespaced
  versions:
  - name: v1
    served: true
    storage: false
    additionalPrinterColumns:
    - {jsonPath: .metadata.creationTimestamp, name: Age, type: date}
    schema: &id003
      openAPIV3Schema:
        properties:
          apiVersion: {type: string}
          kind: {type: string}
          metadata: {type: object}
          spec:
            properties:
              from:
                items:
                  properties:
                    group: &id001 {maxLength: 253, pattern: '^$|^[a-z0-9]([-a-z0-9]*[a-z0-9])?(\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*$', type: string}
                    kind: &id002 {maxLength: 63, minLength: 1, pattern: '^[a-zA-Z]([-a-zA-Z0-9]*[a-zA-Z0-9])?$', type: string}
                    namespace: {maxLength: 63, minLength: 1, pattern: '^[a-z0-9]([-a-z0-9]*[a-z0-9])?$', type: string}
                  type: object
                  required: [group, kind, namespace]
                type: array
                maxItems: 16
                minItems: 1
                x-kubernetes-list-type: atomic
              to:
                items:
                  properties:
                    group: *id001
                    kind: *id002
                    name: {maxLength: 253, minLength: 1, type: string}
                  type: object
                  required: [group, kind]
                type: array
                maxItems: 16
                minItems: 1
                x-kubernetes-list-type: atomic
            type: object
            required: [from, to]
        type: object
        required: [spec]
    subresources: {}
  - name: v1beta1
    served: true
    storage: true
    additionalPrinterColumns:
    - {jsonPath: .metadata.creationTimestamp, name: Age, type: date}
    schema: *id003
    subresources: {}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: tcproutes.gateway.networking.k8s.io
  annotations: {api-approved.kubernetes.io: 'https://github.com/kubernetes-sigs/gateway-api/pull/4530', gateway.networking.k8s.io/bundle-version: v1.6.3, gateway.networking.k8s.io/channel: standard}
spec:
  group: gateway.networking.k8s.io
  names:
    categories: [gateway-api]
    kind: TCPRoute
    listKind: TCPRouteList
    plural: tcproutes
    singular: tcproute
  scope: Namespaced
  versions:
  - name: v1
    served: true
    storage: true
    additionalPrinterColumns:
    - {jsonPath: .metadata.creationTimestamp, name: Age, type: date}
    schema:
      openAPIV3Schema:
        properties:
          apiVersion: {type: string}
          kind: {type: string}
          metadata: {type: object}
          spec:
            properties:
              parentRefs:
                items: &id003
                  properties:
                    group: {default: gateway.networking.k8s.io, maxLength: 253, pattern: '^$|^[a-z0-9]([-a-z0-9]*[a-z0-9])?(\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*$', type: string}
                    kind: {default: Gateway, maxLength: 63, minLength: 1, pattern: '^[a-zA-Z]([-a-zA-Z0-9]*[a-zA-Z0-9])?$', type: string}
                    name: {maxLength: 253, minLength: 1, type: string}
                    namespace: &id001 {maxLength: 63, minLength: 1, pattern: '^[a-z0-9]([-a-z0-9]*[a-z0-9])?$', type: string}
                    port: {format: int32, maximum: 65535, minimum: 1, type: integer}
                    sectionName: &id002 {maxLength: 253, minLength: 1, pattern: '^[a-z0-9]([-a-z0-9]*[a-z0-9])?(\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*$', type: string}
                  required: [name]
                  type: object
                maxItems: 32
                type: array
                x-kubernetes-list-type: atomic
                x-kubernetes-validations:
                - {message: sectionName must be specified when parentRefs includes 2 or more references to the same parent, rule: 'self.all(p1, self.all(p2, p1.group
                    == p2.group && p1.kind == p2.kind && p1.name == p2.name && (((!has(p1.__namespace__) || p1.__namespace__ == '''') && (!has(p2.__namespace__) ||
                    p2.__namespace__ == '''')) || (has(p1.__namespace__) && has(p2.__namespace__) && p1.__namespace__ == p2.__namespace__ )) ? ((!has(p1.sectionName)
                    || p1.sectionName == '''') == (!has(p2.sectionName) || p2.sectionName == '''')) : true))'}
                - {message: sectionName must be unique when parentRefs includes 2 or more references to the same parent, rule: 'self.all(p1, self.exists_one(p2, p1.group
                    == p2.group && p1.kind == p2.kind && p1.name == p2.name && (((!has(p1.__namespace__) || p1.__namespace__ == '''') && (!has(p2.__namespace__) ||
                    p2.__namespace__ == '''')) || (has(p1.__namespace__) && has(p2.__namespace__) && p1.__namespace__ == p2.__namespace__ )) && (((!has(p1.sectionName)
                    || p1.sectionName == '''') && (!has(p2.sectionName) || p2.sectionName == '''')) || (has(p1.sectionName) && has(p2.sectionName) && p1.sectionName
                    == p2.sectionName))))'}
              rules:
                items:
                  properties:
                    backendRefs:
                      items:
                        properties:
                          group: {default: '', maxLength: 253, pattern: '^$|^[a-z0-9]([-a-z0-9]*[a-z0-9])?(\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*$', type: string}
                          kind: {default: Service, maxLength: 63, minLength: 1, pattern: '^[a-zA-Z]([-a-zA-Z0-9]*[a-zA-Z0-9])?$', type: string}
                          name: {maxLength: 253, minLength: 1, type: string}
                          namespace: *id001
                          port: {format: int32, maximum: 65535, minimum: 1, type: integer}
                          weight: {default: 1, format: int32, maximum: 1000000, minimum: 0, type: integer}
                        required: [name]
                        type: object
                        x-kubernetes-validations:
                        - {message: Must have port for Service reference, rule: '(size(self.group) == 0 && self.kind == ''Service'') ? has(self.port) : true'}
                      type: array
                      maxItems: 16
                      minItems: 1
                      x-kubernetes-list-type: atomic
                    name: *id002
                  type: object
                  required: [backendRefs]
                type: array
                maxItems: 1
                minItems: 1
                x-kubernetes-list-type: atomic
            type: object
            required: [rules]
          status:
            properties:
              parents:
                items:
                  properties:
                    conditions:
                      items:
                        properties:
                          lastTransitionTime: {format: date-time, type: string}
                          message: {maxLength: 32768, type: string}
                          observedGeneration: {format: int64, minimum: 0, type: integer}
                          reason: {maxLength: 1024, minLength: 1, pattern: '^[A-Za-z]([A-Za-z0-9_,:]*[A-Za-z0-9_])?$', type: string}
                          status:
                            enum: ['True', 'False', Unknown]
                            type: string
                          type: {maxLength: 316, pattern: '^([a-z0-9]([-a-z0-9]*[a-z0-9])?(\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*/)?(([A-Za-z0-9][-A-Za-z0-9_.]*)?[A-Za-z0-9])$',
                            type: string}
                        required: [lastTransitionTime, message, reason, status, type]
                        type: object
                      maxItems: 8
                      minItems: 1
                      type: array
                      x-kubernetes-list-map-keys: [type]
                      x-kubernetes-list-type: map
                    controllerName: {maxLength: 253, minLength: 1, pattern: '^[a-z0-9]([-a-z0-9]*[a-z0-9])?(\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*\/[A-Za-z0-9\/\-._~%!$&''()*+,;=:]+$',
                      type: string}
                    parentRef: *id003
                  required: [conditions, controllerName, parentRef]
                  type: object
                maxItems: 32
                type: array
                x-kubernetes-list-type: atomic
            required: [parents]
            type: object
        type: object
        required: [spec]
    subresources:
      status: {}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: tlsroutes.gateway.networking.k8s.io
  annotations: {api-approved.kubernetes.io: 'https://github.com/kubernetes-sigs/gateway-api/pull/4530', gateway.networking.k8s.io/bundle-version: v1.6.3, gateway.networking.k8s.io/channel: standard}
spec:
  group: gateway.networking.k8s.io
  names:
    categories: [gateway-api]
    kind: TLSRoute
    listKind: TLSRouteList
    plural: tlsroutes
    singular: tlsroute
  scope: Namespaced
  versions:
  - name: v1
    served: true
    storage: true
    additionalPrinterColumns:
    - {jsonPath: .metadata.creationTimestamp, name: Age, type: date}
    schema:
      openAPIV3Schema:
        properties:
          apiVersion: {type: string}
          kind: {type: string}
          metadata: {type: object}
          spec:
            properties:
              hostnames:
                items: {maxLength: 253, minLength: 1, pattern: '^(\*\.)?[a-z0-9]([-a-z0-9]*[a-z0-9])?(\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*$', type: string}
                type: array
                maxItems: 1024
                minItems: 1
                x-kubernetes-list-type: atomic
                x-kubernetes-validations:
                - {message: Hostnames cannot contain an IP, rule: 'self.all(h, !isIP(h))'}
                - {message: Hostnames must be valid based on RFC-1123, rule: 'self.all(h, !h.contains(''*'') ? h.matches(''^([a-z0-9]([-a-z0-9]*[a-z0-9])?(\\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*)$'')
                    : true)'}
                - {message: 'Wildcards on hostnames must be the first label, and the rest of hostname must be valid based on RFC-1123', rule: 'self.all(h, h.contains(''*'')
                    ? (h.startsWith(''*.'') && h.substring(2).matches(''^([a-z0-9]([-a-z0-9]*[a-z0-9])?(\\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*)$'')) : true)'}
              parentRefs:
                items: &id003
                  properties:
                    group: {default: gateway.networking.k8s.io, maxLength: 253, pattern: '^$|^[a-z0-9]([-a-z0-9]*[a-z0-9])?(\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*$', type: string}
                    kind: {default: Gateway, maxLength: 63, minLength: 1, pattern: '^[a-zA-Z]([-a-zA-Z0-9]*[a-zA-Z0-9])?$', type: string}
                    name: {maxLength: 253, minLength: 1, type: string}
                    namespace: &id001 {maxLength: 63, minLength: 1, pattern: '^[a-z0-9]([-a-z0-9]*[a-z0-9])?$', type: string}
                    port: {format: int32, maximum: 65535, minimum: 1, type: integer}
                    sectionName: &id002 {maxLength: 253, minLength: 1, pattern: '^[a-z0-9]([-a-z0-9]*[a-z0-9])?(\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*$', type: string}
                  required: [name]
                  type: object
                maxItems: 32
                type: array
                x-kubernetes-list-type: atomic
                x-kubernetes-validations:
                - {message: sectionName must be specified when parentRefs includes 2 or more references to the same parent, rule: 'self.all(p1, self.all(p2, p1.group
                    == p2.group && p1.kind == p2.kind && p1.name == p2.name && (((!has(p1.__namespace__) || p1.__namespace__ == '''') && (!has(p2.__namespace__) ||
                    p2.__namespace__ == '''')) || (has(p1.__namespace__) && has(p2.__namespace__) && p1.__namespace__ == p2.__namespace__ )) ? ((!has(p1.sectionName)
                    || p1.sectionName == '''') == (!has(p2.sectionName) || p2.sectionName == '''')) : true))'}
                - {message: sectionName must be unique when parentRefs includes 2 or more references to the same parent, rule: 'self.all(p1, self.exists_one(p2, p1.group
                    == p2.group && p1.kind == p2.kind && p1.name == p2.name && (((!has(p1.__namespace__) || p1.__namespace__ == '''') && (!has(p2.__namespace__) ||
                    p2.__namespace__ == '''')) || (has(p1.__namespace__) && has(p2.__namespace__) && p1.__namespace__ == p2.__namespace__ )) && (((!has(p1.sectionName)
                    || p1.sectionName == '''') && (!has(p2.sectionName) || p2.sectionName == '''')) || (has(p1.sectionName) && has(p2.sectionName) && p1.sectionName
                    == p2.sectionName))))'}
              rules:
                items:
                  properties:
                    backendRefs:
                      items:
                        properties:
                          group: {default: '', maxLength: 253, pattern: '^$|^[a-z0-9]([-a-z0-9]*[a-z0-9])?(\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*$', type: string}
                          kind: {default: Service, maxLength: 63, minLength: 1, pattern: '^[a-zA-Z]([-a-zA-Z0-9]*[a-zA-Z0-9])?$', type: string}
                          name: {maxLength: 253, minLength: 1, type: string}
                          namespace: *id001
                          port: {format: int32, maximum: 65535, minimum: 1, type: integer}
                          weight: {default: 1, format: int32, maximum: 1000000, minimum: 0, type: integer}
                        required: [name]
                        type: object
                        x-kubernetes-validations:
                        - {message: Must have port for Service reference, rule: '(size(self.group) == 0 && self.kind == ''Service'') ? has(self.port) : true'}
                      type: array
                      maxItems: 16
                      minItems: 1
                      x-kubernetes-list-type: atomic
                    name: *id002
                  type: object
                  required: [backendRefs]
                type: array
                maxItems: 1
                minItems: 1
                x-kubernetes-list-type: atomic
            type: object
            required: [hostnames, rules]
          status:
            properties:
              parents:
                items:
                  properties:
                    conditions:
                      items:
                        properties:
                          lastTransitionTime: {format: date-time, type: string}
                          message: {maxLength: 32768, type: string}
                          observedGeneration: {format: int64, minimum: 0, type: integer}
                          reason: {maxLength: 1024, minLength: 1, pattern: '^[A-Za-z]([A-Za-z0-9_,:]*[A-Za-z0-9_])?$', type: string}
                          status:
                            enum: ['True', 'False', Unknown]
                            type: string
                          type: {maxLength: 316, pattern: '^([a-z0-9]([-a-z0-9]*[a-z0-9])?(\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*/)?(([A-Za-z0-9][-A-Za-z0-9_.]*)?[A-Za-z0-9])$',
                            type: string}
                        required: [lastTransitionTime, message, reason, status, type]
                        type: object
                      maxItems: 8
                      minItems: 1
                      type: array
                      x-kubernetes-list-map-keys: [type]
                      x-kubernetes-list-type: map
                    controllerName: {maxLength: 253, minLength: 1, pattern: '^[a-z0-9]([-a-z0-9]*[a-z0-9])?(\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*\/[A-Za-z0-9\/\-._~%!$&''()*+,;=:]+$',
                      type: string}
                    parentRef: *id003
                  required: [conditions, controllerName, parentRef]
                  type: object
                maxItems: 32
                type: array
                x-kubernetes-list-type: atomic
            required: [parents]
            type: object
        type: object
        required: [spec]
    subresources:
      status: {}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: udproutes.gateway.networking.k8s.io
  annotations: {api-approved.kubernetes.io: 'https://github.com/kubernetes-sigs/gateway-api/pull/4530', gateway.networking.k8s.io/bundle-version: v1.6.3, gateway.networking.k8s.io/channel: standard}
spec:
  group: gateway.networking.k8s.io
  names:
    categories: [gateway-api]
    kind: UDPRoute
    listKind: UDPRouteList
    plural: udproutes
    singular: udproute
  scope: Namespaced
  versions:
  - name: v1
    served: true
    storage: true
    additionalPrinterColumns:
    - {jsonPath: .metadata.creationTimestamp, name: Age, type: date}
    schema:
      openAPIV3Schema:
        properties:
          apiVersion: {type: string}
          kind: {type: string}
          metadata: {type: object}
          spec:
            properties:
              parentRefs:
                items: &id003
                  properties:
                    group: {default: gateway.networking.k8s.io, maxLength: 253, pattern: '^$|^[a-z0-9]([-a-z0-9]*[a-z0-9])?(\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*$', type: string}
                    kind: {default: Gateway, maxLength: 63, minLength: 1, pattern: '^[a-zA-Z]([-a-zA-Z0-9]*[a-zA-Z0-9])?$', type: string}
                    name: {maxLength: 253, minLength: 1, type: string}
                    namespace: &id001 {maxLength: 63, minLength: 1, pattern: '^[a-z0-9]([-a-z0-9]*[a-z0-9])?$', type: string}
                    port: {format: int32, maximum: 65535, minimum: 1, type: integer}
                    sectionName: &id002 {maxLength: 253, minLength: 1, pattern: '^[a-z0-9]([-a-z0-9]*[a-z0-9])?(\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*$', type: string}
                  required: [name]
                  type: object
                maxItems: 32
                type: array
                x-kubernetes-list-type: atomic
                x-kubernetes-validations:
                - {message: sectionName must be specified when parentRefs includes 2 or more references to the same parent, rule: 'self.all(p1, self.all(p2, p1.group
                    == p2.group && p1.kind == p2.kind && p1.name == p2.name && (((!has(p1.__namespace__) || p1.__namespace__ == '''') && (!has(p2.__namespace__) ||
                    p2.__namespace__ == '''')) || (has(p1.__namespace__) && has(p2.__namespace__) && p1.__namespace__ == p2.__namespace__ )) ? ((!has(p1.sectionName)
                    || p1.sectionName == '''') == (!has(p2.sectionName) || p2.sectionName == '''')) : true))'}
                - {message: sectionName must be unique when parentRefs includes 2 or more references to the same parent, rule: 'self.all(p1, self.exists_one(p2, p1.group
                    == p2.group && p1.kind == p2.kind && p1.name == p2.name && (((!has(p1.__namespace__) || p1.__namespace__ == '''') && (!has(p2.__namespace__) ||
                    p2.__namespace__ == '''')) || (has(p1.__namespace__) && has(p2.__namespace__) && p1.__namespace__ == p2.__namespace__ )) && (((!has(p1.sectionName)
                    || p1.sectionName == '''') && (!has(p2.sectionName) || p2.sectionName == '''')) || (has(p1.sectionName) && has(p2.sectionName) && p1.sectionName
                    == p2.sectionName))))'}
              rules:
                items:
                  properties:
                    backendRefs:
                      items:
                        properties:
                          group: {default: '', maxLength: 253, pattern: '^$|^[a-z0-9]([-a-z0-9]*[a-z0-9])?(\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*$', type: string}
                          kind: {default: Service, maxLength: 63, minLength: 1, pattern: '^[a-zA-Z]([-a-zA-Z0-9]*[a-zA-Z0-9])?$', type: string}
                          name: {maxLength: 253, minLength: 1, type: string}
                          namespace: *id001
                          port: {format: int32, maximum: 65535, minimum: 1, type: integer}
                          weight: {default: 1, format: int32, maximum: 1000000, minimum: 0, type: integer}
                        required: [name]
                        type: object
                        x-kubernetes-validations:
                        - {message: Must have port for Service reference, rule: '(size(self.group) == 0 && self.kind == ''Service'') ? has(self.port) : true'}
                      type: array
                      maxItems: 16
                      minItems: 1
                      x-kubernetes-list-type: atomic
                    name: *id002
                  type: object
                  required: [backendRefs]
                type: array
                maxItems: 1
                minItems: 1
                x-kubernetes-list-type: atomic
            type: object
            required: [rules]
          status:
            properties:
              parents:
                items:
                  properties:
                    conditions:
                      items:
                        properties:
                          lastTransitionTime: {format: date-time, type: string}
                          message: {maxLength: 32768, type: string}
                          observedGeneration: {format: int64, minimum: 0, type: integer}
                          reason: {maxLength: 1024, minLength: 1, pattern: '^[A-Za-z]([A-Za-z0-9_,:]*[A-Za-z0-9_])?$', type: string}
                          status:
                            enum: ['True', 'False', Unknown]
                            type: string
                          type: {maxLength: 316, pattern: '^([a-z0-9]([-a-z0-9]*[a-z0-9])?(\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*/)?(([A-Za-z0-9][-A-Za-z0-9_.]*)?[A-Za-z0-9])$',
                            type: string}
                        required: [lastTransitionTime, message, reason, status, type]
                        type: object
                      maxItems: 8
                      minItems: 1
                      type: array
                      x-kubernetes-list-map-keys: [type]
                      x-kubernetes-list-type: map
                    controllerName: {maxLength: 253, minLength: 1, pattern: '^[a-z0-9]([-a-z0-9]*[a-z0-9])?(\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*\/[A-Za-z0-9\/\-._~%!$&''()*+,;=:]+$',
                      type: string}
                    parentRef: *id003
                  required: [conditions, controllerName, parentRef]
                  type: object
                maxItems: 32
                type: array
                x-kubernetes-list-type: atomic
            required: [parents]
            type: object
        type: object
        required: [spec]
    subresources:
      status: {}
