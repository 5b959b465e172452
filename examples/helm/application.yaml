# An application that signs with the chart's token. README.md creates its Secret, `signer`.
# The same parts belong in the pod template of a Deployment.
apiVersion: v1
kind: ConfigMap
metadata:
  name: signer
data:
  config.toml: |
    log = "stderr"
    [[slot]]
    service = [
      "tls:strongroom-0.strongroom.hsm.svc.cluster.local:9466",
      "tls:strongroom-1.strongroom.hsm.svc.cluster.local:9466",
      "tls:strongroom-2.strongroom.hsm.svc.cluster.local:9466",
    ]
    service_identity = "/run/secrets/signer/identity.pem"
---
apiVersion: v1
kind: Pod
metadata:
  name: signer
  labels:
    # The chart's network policy admits pods with this label.
    strongroom-client: "true"
spec:
  restartPolicy: Never
  securityContext:
    runAsNonRoot: true
    runAsUser: 1000
    runAsGroup: 1000
    # Lets the application read its Secret.
    fsGroup: 1000
    seccompProfile:
      type: RuntimeDefault
  initContainers:
    - name: library
      image: registry.example/strongroom:0.7.0
      args: [install-library, --prefix, /strongroom]
      securityContext: &restricted
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        capabilities:
          drop: [ALL]
      volumeMounts:
        - name: library
          mountPath: /strongroom
  containers:
    # Your application. This one is Debian with the package opensc.
    - name: application
      image: registry.example/debian-opensc:12
      command:
        - pkcs11-tool
        - --module=/strongroom/lib/pkcs11/libstrongroom.so
        - --login
        - --pin=env:PIN
        - --sign
        - --id=01
        - --mechanism=ECDSA-SHA256
        - --signature-format=openssl
        - --input-file=/etc/hostname
        - --output-file=/output/signature
      env:
        - name: STRONGROOM_CONFIG
          value: /etc/strongroom/config.toml
        - name: PIN
          valueFrom:
            secretKeyRef:
              name: signer
              key: pin
      securityContext: *restricted
      volumeMounts:
        - name: library
          mountPath: /strongroom
          readOnly: true
        - name: config
          mountPath: /etc/strongroom
          readOnly: true
        - name: identity
          mountPath: /run/secrets/signer
          readOnly: true
        - name: output
          mountPath: /output
  volumes:
    - name: library
      emptyDir: {}
    - name: config
      configMap:
        name: signer
    - name: identity
      secret:
        secretName: signer
        defaultMode: 288 # 0440
    - name: output
      emptyDir: {}
