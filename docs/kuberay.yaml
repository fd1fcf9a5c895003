# RayCluster for Kubernetes with the KubeRay operator (1.5.1 or newer): `kubectl apply -f docs/kuberay.yaml`.
#
# It runs one head pod, five sequencer pods and two edge pods. Each pod has its own node and uses that node's address,
# because a group is pinned to an address and stores its data on that node. Enter your image, node labels and Redis
# address. The parameters and environment match those of `flashblocks ray start`, which a test verifies.

apiVersion: ray.io/v1
kind: RayCluster
metadata:
  name: flashblocks
spec:
  rayVersion: "2.60.0"
  authOptions:
    mode: token  # the operator generates the token and passes it to every pod
  gcsFaultToleranceOptions:  # a restarted head recovers the existing actors
    redisAddress: redis:6379
    redisPassword:
      valueFrom:
        secretKeyRef: {name: redis, key: password}

  headGroupSpec:
    rayStartParams:
      port: "6379"
      include-dashboard: "false"
      ray-client-server-port: "6386"
      node-manager-port: "6380"
      object-manager-port: "6381"
      runtime-env-agent-port: "6382"
      dashboard-agent-grpc-port: "6383"
      dashboard-agent-listen-port: "6384"
      metrics-export-port: "6385"
      min-worker-port: "20000"
      max-worker-port: "20999"
      num-cpus: "0"  # no components run on the head
      num-gpus: "0"
      object-store-memory: "83886080"
    template:
      metadata:
        labels: &host {app: flashblocks}
      spec: &pod
        hostNetwork: true
        dnsPolicy: ClusterFirstWithHostNet
        affinity:
          nodeAffinity:  # the head is created first, and would keep a worker off its node
            requiredDuringSchedulingIgnoredDuringExecution:
              nodeSelectorTerms:
                - matchExpressions: [{key: flashblocks, operator: NotIn, values: [sequencer, edge]}]
          podAntiAffinity: &apart
            requiredDuringSchedulingIgnoredDuringExecution:
              - topologyKey: kubernetes.io/hostname
                labelSelector: {matchLabels: *host}
        terminationGracePeriodSeconds: 30
        volumes:
          - &tls-volume {name: tls, emptyDir: {medium: Memory}}
        initContainers:
          - &credentials  # for Ray's TLS. The operator names the token's Secret and the head's Service after the cluster
            name: credentials
            image: &image registry.example/flashblocks:0.8.0
            command: [flashblocks, ray, credentials, &pem /run/tls/ray.pem, "flashblocks-head-svc.$(NAMESPACE).svc.cluster.local"]
            env:
              - {name: RAY_AUTH_TOKEN, valueFrom: {secretKeyRef: {name: flashblocks, key: auth_token}}}
              - {name: NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
            volumeMounts:
              - &tls-mount {name: tls, mountPath: /run/tls}
        containers:
          - &container
            name: ray
            image: *image
            volumeMounts: [*tls-mount]
            env:
              - {name: RAY_USE_TLS, value: "1"}
              - {name: RAY_TLS_CA_CERT, value: *pem}
              - {name: RAY_TLS_SERVER_CERT, value: *pem}
              - {name: RAY_TLS_SERVER_KEY, value: *pem}
              - {name: RAY_USAGE_STATS_ENABLED, value: "0"}
              - {name: RAY_enable_autoscaler_v2, value: "0"}
              - {name: RAY_health_check_initial_delay_ms, value: "5000"}
              - {name: RAY_health_check_period_ms, value: "2000"}
              - {name: RAY_health_check_timeout_ms, value: "4000"}
              - {name: RAY_health_check_failure_threshold, value: "10"}
              - {name: RAY_gcs_rpc_server_reconnect_timeout_s, value: "604800"}
              - {name: RAY_worker_niceness, value: "0"}
              - {name: RAY_memory_monitor_refresh_ms, value: "0"}
              - {name: RAY_worker_oom_score_adjustment, value: "0"}
              - {name: RAY_agent_register_timeout_ms, value: "600000"}
              # Keeps Ray from querying cloud metadata addresses. The path is that of the Dockerfile's image.
              - {name: PYTHONPATH, value: /usr/local/lib/python3.14/site-packages/flashblocks/actors/cluster/ray_site}
              - {name: RAY_DEDUP_LOGS, value: "0"}
              - {name: RAY_ROTATION_MAX_BYTES, value: "52428800"}
              - {name: RAY_ROTATION_BACKUP_COUNT, value: "2"}
              - {name: RAY_DEFAULT_PYTHON_VERSION_MATCH_LEVEL, value: minor}
              # After SIGTERM, Ray waits this long for actors that never leave, and its default is the whole grace
              # period. The Service stops sending clients to the pod meanwhile.
              - {name: RAY_GRACEFUL_SHUTDOWN_DRAIN_TIMEOUT_S, value: "5"}
            ports:  # without a port named `metrics`, the operator claims 8080, which is the ingress's
              - {name: gcs-server, containerPort: 6379}
              - &metrics {name: metrics, containerPort: 6385}
            resources:
              requests: {cpu: "1", memory: 2Gi}
              limits: {memory: 4Gi}
            # Custom probes: the operator's defaults query the Ray dashboard, which is disabled.
            readinessProbe: {tcpSocket: {port: 6379}, periodSeconds: 5}
            livenessProbe: {tcpSocket: {port: 6379}, initialDelaySeconds: 30, periodSeconds: 10, failureThreshold: 12}

  workerGroupSpecs:
    - groupName: sequencer
      replicas: 5
      minReplicas: 5
      maxReplicas: 5
      rayStartParams: &worker
        node-manager-port: "6380"
        object-manager-port: "6381"
        runtime-env-agent-port: "6382"
        dashboard-agent-grpc-port: "6383"
        dashboard-agent-listen-port: "6384"
        metrics-export-port: "6385"
        min-worker-port: "20000"
        max-worker-port: "20999"
        num-cpus: "1"
        num-gpus: "0"
        object-store-memory: "83886080"
        resources: '"{\"sequencer\": 1}"'
      template:
        metadata:
          labels: {<<: *host, role: sequencer}
        spec: &worker-pod
          <<: *pod
          affinity: {podAntiAffinity: *apart}
          nodeSelector: {flashblocks: sequencer}
          initContainers:
            - *credentials
            - name: own-data  # the kubelet creates the directory for root, and the image runs as another user
              image: *image
              command: [chown, -R, "10001:10001", /var/lib/flashblocks]
              securityContext: {runAsUser: 0}
              volumeMounts:
                - &data-mount {name: data, mountPath: /var/lib/flashblocks}
          containers:
            - &worker-container
              <<: *container
              ports: [*metrics]
              resources:
                requests: {cpu: "4", memory: 8Gi}
                limits: {memory: 16Gi}
              # For the disruption budget below. A worker pod becomes ready only after `flashblocks up`. Three successes
              # outlast the 5 s in which a conductor without a leader may not yet know that its chain stands still.
              readinessProbe:
                {httpGet: {path: /healthz, port: 8547}, periodSeconds: 5, successThreshold: 3, failureThreshold: 1}
              livenessProbe: {tcpSocket: {port: 6380}, initialDelaySeconds: 30, periodSeconds: 10, failureThreshold: 12}
              volumeMounts: [*tls-mount, *data-mount]
          volumes:
            - *tls-volume
            - name: data
              hostPath: {path: /var/lib/flashblocks, type: DirectoryOrCreate}

    - groupName: edge
      replicas: 2
      minReplicas: 2
      maxReplicas: 2
      rayStartParams:
        <<: *worker
        resources: '"{\"edge\": 1, \"edge_hosts\": 2}"'  # `up --wait` waits for that many
      template:
        metadata:
          labels: {<<: *host, role: edge}
        spec:
          <<: *worker-pod
          nodeSelector: {flashblocks: edge}
          containers:
            - <<: *worker-container
              # Three failures outlast a failover.
              readinessProbe: {httpGet: {path: /readyz, port: 8545}, periodSeconds: 2, failureThreshold: 3}
---
# A node drain evicts a ready sequencer pod only while the other four are ready.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: flashblocks-sequencers
spec:
  minAvailable: 4  # Kubernetes supports only this form for the pods of an operator
  unhealthyPodEvictionPolicy: AlwaysAllow  # or no node could be drained while the chain is stopped
  selector:
    matchLabels: {app: flashblocks, role: sequencer}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: flashblocks-edge
spec:
  minAvailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels: {app: flashblocks, role: edge}
---
apiVersion: v1
kind: Service
metadata:
  name: flashblocks-edge
spec:
  selector: {app: flashblocks, role: edge}
  sessionAffinity: ClientIP  # a client reads its own writes only from the same rpc-node
  ports:
    - {name: rpc, port: 8545}
    - {name: stream, port: 8550}
