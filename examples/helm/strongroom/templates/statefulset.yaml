{{- include "strongroom.validate" . -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "strongroom.metadata" . | nindent 2 }}
spec:
  serviceName: {{ .Release.Name | quote }}
  replicas: {{ .Values.replicas }}
  # The first pod creates the token only after all others have answered, and no pod is ready without a quorum.
  podManagementPolicy: Parallel
  # Lets clients find a restarted pod before the next one stops. `cluster check-rollout` must outlast this pause.
  minReadySeconds: 12
  selector:
    matchLabels:
      {{- include "strongroom.selector" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "strongroom.selector" . | nindent 8 }}
      annotations:
        checksum/config: {{ include "strongroom.config" . | sha256sum | quote }}
        {{- with .Values.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      {{- include "strongroom.podSettings" . | nindent 6 }}
      # The service drains for up to 20 seconds, and then stops etcd.
      terminationGracePeriodSeconds: 60
      containers:
        - name: strongroom
          {{- include "strongroom.containerSettings" . | nindent 10 }}
          args:
            - cluster
            - start
            - --name=$(POD_NAME)
            - --hosts=$(HOSTS)
            - --config-template=/etc/strongroom/template/config.toml
            - --join-secret-file=/run/secrets/strongroom/join-secret
            - --line-file=/run/secrets/invitations/$(POD_NAME)
            - --officer-password-file=/run/secrets/strongroom/officer-password
            {{- if ne .Values.token.resetPolicy "quorum" }}
            - --password-file=/run/secrets/strongroom/user-password
            {{- end }}
            - {{ printf "--label=%s" .Values.token.label | replace "$" "$$" | quote }}
            - --reset-policy={{ .Values.token.resetPolicy }}
            {{- with .Values.token.resetThreshold }}
            - --reset-threshold={{ . }}
            {{- end }}
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            # From the ConfigMap, so that a change of size restarts no pod.
            - name: HOSTS
              valueFrom:
                configMapKeyRef:
                  name: {{ .Release.Name | quote }}
                  key: hosts
            # For volumes of mode 0777, as those of k3s and kind.
            - name: STRONGROOM_PRIVATE_DIRECTORY
              value: "1"
            # Each start writes this file: the template, with the pod's own address.
            - name: STRONGROOM_CONFIG
              value: /var/lib/strongroom/config.toml
          ports:
            - name: strongroom
              containerPort: 9466
            - name: metrics
              containerPort: 9465
          # /health also answers while a pod waits to join.
          startupProbe:
            httpGet:
              path: /health
              port: metrics
            periodSeconds: 2
            timeoutSeconds: 3
            failureThreshold: 150
          livenessProbe:
            httpGet:
              path: /health
              port: metrics
            periodSeconds: 10
            timeoutSeconds: 3
            failureThreshold: 6
          readinessProbe:
            httpGet:
              path: /ready?rollout
              port: metrics
            periodSeconds: 2
            timeoutSeconds: 2
            # Outlasts the seconds in which a member that joins has not reached this pod yet. It ends before
            # minReadySeconds, even if every attempt times out.
            failureThreshold: 4
          {{- with .Values.resources }}
          resources:
            {{- toYaml . | nindent 12 }}
          {{- end }}
          volumeMounts:
            - name: data
              mountPath: /var/lib/strongroom
            - name: config
              mountPath: /etc/strongroom/template
              readOnly: true
            - name: secret
              mountPath: /run/secrets/strongroom
              readOnly: true
            - name: invitations
              mountPath: /run/secrets/invitations
              readOnly: true
            - name: tmp
              mountPath: /tmp
      volumes:
        - name: config
          configMap:
            name: {{ .Release.Name | quote }}
        # Strongroom refuses a seal key that everybody may read.
        - name: secret
          secret:
            secretName: {{ .Values.existingSecret | quote }}
            defaultMode: 288 # 0440
        # An officer's invitations for pods that join later, each under the pod's name.
        - name: invitations
          secret:
            secretName: {{ .Release.Name }}-invitations
            optional: true
            defaultMode: 288 # 0440
        - name: tmp
          emptyDir: {}
      affinity:
        podAntiAffinity:
          {{- $term := dict "topologyKey" .Values.antiAffinity.topologyKey "labelSelector" (dict "matchLabels" (include "strongroom.selector" . | fromYaml)) }}
          {{- if .Values.antiAffinity.required }}
          requiredDuringSchedulingIgnoredDuringExecution:
            {{- list $term | toYaml | nindent 12 }}
          {{- else }}
          preferredDuringSchedulingIgnoredDuringExecution:
            {{- list (dict "weight" 100 "podAffinityTerm" $term) | toYaml | nindent 12 }}
          {{- end }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.persistence.storageClass }}
        storageClassName: {{ . | quote }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.persistence.size }}
