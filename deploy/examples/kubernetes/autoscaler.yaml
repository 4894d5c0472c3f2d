# Scales the group of ../autoscaled.yaml by its queue length. Give this file to `kubectl apply`.
#
# Prometheus must scrape /metrics at the pods' port `http`, and prometheus-adapter needs this rule:
#   - seriesQuery: '{__name__=~"dspark:num_requests_(waiting|running)",namespace!="",pod!=""}'
#     resources: {overrides: {namespace: {resource: namespace}, pod: {resource: pod}}}
#     name: {matches: "^dspark:(.*)$", as: "dspark_${1}"}
#     metricsQuery: sum(avg_over_time(<<.Series>>{<<.LabelMatchers>>}[1m])) by (<<.GroupBy>>)
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata: {name: chat-main, namespace: serving}
spec:
  # For replicas of several pods: {apiVersion: leaderworkerset.x-k8s.io/v1, kind: LeaderWorkerSet, name: chat-main}
  scaleTargetRef: {apiVersion: apps/v1, kind: StatefulSet, name: chat-main}
  minReplicas: 2
  maxReplicas: 8
  metrics:
    - type: Pods
      pods:
        metric: {name: dspark_num_requests_waiting}
        target: {type: AverageValue, averageValue: "4"}
    # The queue is also empty when the replicas just suffice. This metric keeps them while their slots are busy.
    - type: Pods
      pods:
        metric: {name: dspark_num_requests_running}
        target: {type: AverageValue, averageValue: "12"}
  behavior:
    # A replica takes minutes to load, and its prefix cache is lost when it leaves.
    scaleUp:
      policies: [{type: Pods, value: 2, periodSeconds: 120}]
    scaleDown:
      stabilizationWindowSeconds: 600
      policies: [{type: Pods, value: 1, periodSeconds: 300}]
