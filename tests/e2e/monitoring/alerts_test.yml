# Cases for `promtool test rules`. Each series has a sample a minute; `a` and `b` are coordinators.
rule_files: [../../../docs/monitoring/alerts.yml]

tests:
  - name: a Mac is lost only while it is expected, and no coordinator has it
    interval: 1m
    input_series:
      - { series: 'pomona_node_up{instance="a",node="1",name="mini",role="rack"}', values: 1 0x4 1x4 }
      - { series: 'pomona_node_up{instance="b",node="1",name="mini",role="rack"}', values: 1 0x9 }
      - { series: 'pomona_node_expected{instance="a",node="1"}', values: 1x10 }
      - { series: 'pomona_node_expected{instance="b",node="1"}', values: 1x10 }
      # Its lease drains it at 5m.
      - { series: 'pomona_node_up{instance="a",node="2",name="hired",role="rented"}', values: 1 0x9 }
      - { series: 'pomona_node_expected{instance="a",node="2"}', values: 1x4 0x5 }
      - { series: 'pomona_node_up{instance="a",node="3",name="air",role="laptop"}', values: 1 0x9 }
      - { series: 'pomona_node_expected{instance="a",node="3"}', values: 0x10 }
    promql_expr_test:
      - { eval_time: 2m, expr: &firing 'count by (alertname, name, class) (ALERTS{alertstate="firing"})', exp_samples: [] }
      - eval_time: 4m
        expr: *firing
        exp_samples:
          - { labels: '{alertname="PomonaNodeLost",name="mini"}', value: 1 }
          - { labels: '{alertname="PomonaNodeLost",name="hired"}', value: 1 }
      - { eval_time: 9m, expr: ALERTS, exp_samples: [] }

  - name: failures at a coordinator fire, and clear
    interval: 1m
    input_series:
      - { series: 'pomona_request_outcomes_total{instance="a",class="batch",outcome="finished"}', values: 0+90x15 }
      - { series: 'pomona_request_outcomes_total{instance="a",class="batch",outcome="failed"}', values: 0+10x8 80x6 }
      # A flood of a client's errors hides nothing.
      - { series: 'pomona_request_outcomes_total{instance="a",class="batch",outcome="rejected"}', values: 0+9000x15 }
    promql_expr_test:
      - eval_time: 8m
        expr: *firing
        exp_samples: [{ labels: '{alertname="PomonaRequestsFailing",class="batch"}', value: 1 }]
      - { eval_time: 13m, expr: ALERTS, exp_samples: [] }

  - name: a node's own endpoint counts once, and a lack of room only for interactive requests
    interval: 1m
    input_series:
      - { series: 'pomona_request_outcomes_total{instance="a",class="background",outcome="finished"}', values: 0+96x10 }
      - { series: 'pomona_node_request_outcomes_total{instance="a",node="1",class="background",outcome="failed"}', values: 0+4x10 }
      - { series: 'pomona_node_request_outcomes_total{instance="b",node="1",class="background",outcome="failed"}', values: 0+4x10 }
      - { series: 'pomona_node_request_outcomes_total{instance="a",node="1",class="batch",outcome="overloaded"}', values: 0+50x10 }
      - { series: 'pomona_node_request_outcomes_total{instance="a",node="1",class="interactive",outcome="overloaded"}', values: 0+1x10 }
    promql_expr_test:
      - eval_time: 9m
        expr: *firing
        exp_samples: [{ labels: '{alertname="PomonaRequestsFailing",class="interactive"}', value: 1 }]

  - name: clients' errors, one burst, and the failures of a laptop that was away fire nothing
    interval: 1m
    input_series:
      - { series: 'pomona_request_outcomes_total{instance="a",class="interactive",outcome="rejected"}', values: 0+50x20 }
      - { series: 'pomona_request_outcomes_total{instance="a",class="interactive",outcome="left"}', values: 0+50x20 }
      - { series: 'pomona_request_outcomes_total{instance="a",class="batch",outcome="failed"}', values: 0x4 500x15 }
      - { series: 'pomona_node_request_outcomes_total{instance="a",node="3",class="interactive",outcome="failed"}', values: 1 1 stale 40x17 }
    promql_expr_test:
      - { eval_time: 20m, expr: 'count_over_time(ALERTS{alertstate="firing"}[20m])', exp_samples: [] }

  - name: an election fires nothing, and a lasting lack of a leader does
    interval: 1m
    input_series:
      - { series: 'pomona_has_leader{instance="a"}', values: 1 0 1x4 0x8 }
    promql_expr_test:
      - { eval_time: 7m, expr: 'count_over_time(ALERTS{alertstate="firing"}[7m])', exp_samples: [] }
      - { eval_time: 13m, expr: *firing, exp_samples: [{ labels: '{alertname="PomonaNoLeader"}', value: 1 }] }

  - name: a connected Mac that cannot answer fires while it is expected, whichever of the two states it has
    interval: 1m
    input_series:
      - { series: 'pomona_node_state{instance="a",node="1",name="mini",role="rack",state="crashing"}', values: 1x5 stale }
      - { series: 'pomona_node_state{instance="a",node="1",name="mini",role="rack",state="degraded"}', values: _x6 1x6 stale }
      - { series: 'pomona_node_expected{instance="a",node="1"}', values: 1x15 }
      - { series: 'pomona_node_state{instance="a",node="3",name="air",role="laptop",state="degraded"}', values: 1x15 }
      - { series: 'pomona_node_expected{instance="a",node="3"}', values: 0x15 }
    promql_expr_test:
      - { eval_time: 9m, expr: *firing, exp_samples: [] }
      - { eval_time: 11m, expr: *firing, exp_samples: [{ labels: '{alertname="PomonaNodeCannotAnswer",name="mini"}', value: 1 }] }
      - { eval_time: 14m, expr: ALERTS, exp_samples: [] }
