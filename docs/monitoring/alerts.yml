groups:
  - name: pomona
    rules:
      - alert: PomonaEndpointDown
        expr: up{job="pomona"} == 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} does not answer. Run `pomona doctor` there."

      - alert: PomonaNoLeader
        expr: pomona_has_leader == 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has no leader with a quorum, so nothing can be changed there. See `pomona coordinator list`."

      # A node is lost when no coordinator has it.
      - alert: PomonaNodeLost
        expr: max by (node, name, role) (pomona_node_up) == 0 and on (node) pomona_node_expected == 1
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "The {{ $labels.role }} Mac {{ $labels.name }} is lost. See `pomona nodes`, and run `pomona doctor` there."

      # Without the label `state`, so that a change between the two states does not start the wait again.
      - alert: PomonaNodeCannotAnswer
        expr: max by (node, name, role) (pomona_node_state{state=~"crashing|degraded"}) and on (node) pomona_node_expected == 1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The {{ $labels.role }} Mac {{ $labels.name }} is connected, but cannot run its models. See `pomona nodes`, and run `pomona doctor` there."

      # Requests at the coordinators' endpoints and at the nodes' own. Every coordinator reports all nodes.
      - record: pomona:request_outcomes:rate3m
        expr: >-
          sum by (class, outcome) (
            rate(pomona_request_outcomes_total[3m])
            or max without (instance) (rate(pomona_node_request_outcomes_total[3m]))
          )

      # Bulk clients are slowed with 429 on purpose. `for` outlasts the rate's window, so one burst raises nothing.
      - alert: PomonaRequestsFailing
        expr: >-
          sum by (class) (
            pomona:request_outcomes:rate3m{outcome="failed"}
            or pomona:request_outcomes:rate3m{outcome="overloaded", class="interactive"}
          )
          / sum by (class) (pomona:request_outcomes:rate3m{outcome=~"finished|overloaded|failed"}) > 0.05
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "{{ $value | humanizePercentage }} of {{ $labels.class }} requests fail. See `pomona status`."

      - alert: PomonaNoModelLoaded
        expr: absent(pomona_model_weight_bytes) and on () max(up{job="pomona"}) == 1
        for: 10m
        labels: { severity: critical }
        annotations:
          summary: "No machine has a model loaded. See `pomona plan show`."

      - alert: PomonaBudgetMissed
        expr: sum by (class, budget) (rate(pomona_slo_missed_total[10m])) / sum by (class, budget) (rate(pomona_slo_judged_total[10m])) > 0.05
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value | humanizePercentage }} of {{ $labels.class }} requests miss their {{ $labels.budget }} budget. See `pomona slo show`."

      - alert: PomonaGateTripped
        expr: max by (name, gate) (pomona_node_gate_stage{gate!="comfort"}) > 0
        labels: { severity: warning }
        annotations:
          summary: "The {{ $labels.gate }} gate of {{ $labels.name }} has tripped. See `pomona gates`."

      - alert: PomonaEngineKilled
        expr: max by (name) (increase(pomona_engine_kills_total[15m])) > 0
        labels: { severity: warning }
        annotations:
          summary: "The engine of {{ $labels.name }} was killed. See `pomona gates`."

      - alert: PomonaBatchStalled
        expr: max by (name) (pomona_sequences_standing) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} batch requests stand still on {{ $labels.name }}. See `pomona nodes`."

      - alert: PomonaUsageLost
        expr: increase(pomona_usage_records_lost_total[1h]) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} could not write usage records, so reports lack them. Check its disk."
