# An application with `shadowq proxy` as its sidecar: docs/proxy.md. Needs Kubernetes 1.29 or later.
# Replace the images and the endpoints, and make the ConfigMap and the Secret that are named below.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: orders
spec:
  replicas: 2
  selector:
    matchLabels: {app: orders}
  template:
    metadata:
      labels: {app: orders}
    spec:
      # The application stops first. Then the proxy's calls in flight have up to 25 s.
      terminationGracePeriodSeconds: 60
      initContainers:
        - name: shadowq-proxy
          # This makes it a sidecar: it starts before the application, and stops after it.
          restartPolicy: Always
          image: registry.example.org/shadowq  # of deploy/Containerfile
          args: [proxy]
          env:
            # In order of preference: this cluster's own region first.
            - name: SHADOWQ_ENDPOINTS
              value: https://eu-west-1.queues.example.org,https://eu-central-1.queues.example.org,https://us-east-1.queues.example.org
            - {name: SHADOWQ_TLS_CA, value: /etc/shadowq/ca.crt}
            - {name: SHADOWQ_LISTEN, value: "127.0.0.1:9320"}
            # The kubelet cannot reach the pod's loopback. This port has nothing but the health routes.
            - {name: SHADOWQ_HEALTH_LISTEN, value: "0.0.0.0:9425"}
          # Not /readyz: an outage of all managers must not keep the application from starting, or make its pods unready.
          startupProbe:
            httpGet: {path: /healthz, port: 9425}
            periodSeconds: 1
            failureThreshold: 60
          livenessProbe:
            httpGet: {path: /healthz, port: 9425}
            timeoutSeconds: 5
          resources:
            requests: {cpu: 100m, memory: 128Mi}
            limits: {memory: 512Mi}
          securityContext:
            runAsNonRoot: true
            readOnlyRootFilesystem: true
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
            seccompProfile: {type: RuntimeDefault}
          volumeMounts:
            - {name: shadowq-ca, mountPath: /etc/shadowq, readOnly: true}
      containers:
        - name: orders
          image: registry.example.org/orders
          env:
            - {name: AWS_ENDPOINT_URL_SQS, value: "http://127.0.0.1:9320"}
            - {name: AWS_REGION, value: us-east-1}
            - {name: AWS_DEFAULT_REGION, value: us-east-1}
          # AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, from `shadowq keys create`. The proxy needs none.
          envFrom:
            - secretRef: {name: orders-shadowq-key}
      volumes:
        - name: shadowq-ca
          configMap: {name: shadowq-ca}
