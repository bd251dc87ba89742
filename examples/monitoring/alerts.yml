# Alert rules for Prometheus. They tell clusters apart by the label `job`.
groups:
  - name: cohort
    rules:
      - alert: CohortNoMetrics
        expr: absent(cohort_raft_node)
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: No coordinator gives metrics
          description: Check the targets of Prometheus, and whether its key has expired.

      - alert: CohortNoLeader
        expr: group by (job) (last_over_time(cohort_raft_node[1d])) unless on (job) cohort_raft_is_leader == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.job }} has no leader"
          description: Running jobs go on, but nothing starts or recovers. Start a majority of the coordinators.

      - alert: CohortCoordinatorDown
        expr: up == 0 and on (job, instance) last_over_time(cohort_raft_node[30d])
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "Coordinator {{ $labels.instance }} does not answer"
          description: Start it, or replace it with `cluster coordinator replace`.

      - alert: CohortLeaderChangesOften
        expr: max by (job) (changes(cohort_raft_term[15m])) > 3
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.job }} has had {{ $value }} elections in 15 minutes"
          description: Look for a slow disk or network at the coordinators. `cluster doctor` checks them.

      - alert: CohortWorkerLost
        # The range bridges a change of the leader.
        expr: max by (job, worker, host) (last_over_time(cohort_lost_worker_last_seen_seconds[1m]))
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "Worker {{ $labels.worker }} on {{ $labels.host }} is lost"
          description: "It was last seen at {{ $value | humanizeTimestamp }}. Start it, or run `cluster workers --forget {{ $labels.worker }}`."

      - alert: CohortWorkerUnhealthy
        expr: sum by (job) (cohort_workers{state="unhealthy"}) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Workers of {{ $labels.job }} fail the check of their host"
          description: "`cluster workers` says which, and why."

      - alert: CohortQueueStuck
        expr: sum by (job) (cohort_queue_length) > 0 and sum by (job) (cohort_slots_used) == 0
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "Work waits on {{ $labels.job }}, and nothing runs"
          description: "`cluster queue` says what it waits for."

      - alert: CohortHttpErrors
        expr: >-
          sum by (job) (rate(cohort_http_responses_total{status=~"5.."}[5m]))
          / sum by (job) (rate(cohort_http_responses_total[5m])) > 0.05
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value | humanizePercentage }} of the HTTP requests to {{ $labels.job }} fail"
          description: "`cluster endpoints` shows whether an endpoint is the cause."

      - alert: CohortBackupFailed
        expr: max by (job, schedule) (cohort_backup_failed) == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The last backup of {{ $labels.schedule }} has failed"
          description: "`cluster doctor` says why."

      - alert: CohortBackupOverdue
        expr: max by (job, schedule) (cohort_backup_overdue) == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "A backup of {{ $labels.schedule }} still runs at the time of the next one"
          description: Check the speed of its place, or back up less often.

      - alert: CohortBackupStopped
        expr: max by (job, schedule) (cohort_backup_stopped) == 1
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "The backup schedule {{ $labels.schedule }} is stopped"
          description: "A restore stops it, too. `cluster backup-schedule run {{ $labels.schedule }}` continues it."
