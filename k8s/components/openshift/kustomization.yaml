# OpenShift's restricted-v2 policy assigns the uid and gid per namespace, so the pods must not request their own. The
# image works with any uid. OpenShift's DNS also uses a different namespace and port.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component

patches:
  - target: {kind: StatefulSet, name: laila}
    patch: |
      - op: remove
        path: /spec/template/spec/securityContext/runAsUser
      - op: remove
        path: /spec/template/spec/securityContext/runAsGroup
      - op: remove
        path: /spec/template/spec/securityContext/fsGroup
  - target: {kind: NetworkPolicy, name: laila}
    patch: |
      - op: replace
        path: /spec/egress/1
        value:
          to:
            - namespaceSelector:
                matchLabels:
                  kubernetes.io/metadata.name: openshift-dns
          ports:
            - {port: 5353, protocol: UDP}
            - {port: 5353, protocol: TCP}
