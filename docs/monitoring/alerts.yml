# Rules for Prometheus: name this file below `rule_files`. Times fit the default empty block period of 5 s.
groups:
  - name: chandlery
    rules:
      - alert: ChandleryNoBlock
        expr: chandlery_head_age_seconds > 30
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} got no block for {{ $value | humanizeDuration }}"
          action: "chandlery doctor says why"
      - alert: ChandleryOneMoreLossStopsTheChain
        expr: chandlery_validators_signing <= chandlery_quorum and chandlery_validators > chandlery_quorum and chandlery_validator == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} validators are left that must all sign"
          action: "chandlery doctor names the missing ones: start them"
      - alert: ChandleryNotSigning
        expr: chandlery_validator == 1 and chandlery_signing == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "the validator {{ $labels.instance }} signs nothing"
          action: "chandlery doctor says why"
      - alert: ChandleryKeyRunsTwice
        expr: delta(chandlery_evidence_kept[1h]) > 0
        labels: {severity: critical}
        annotations:
          summary: "a validator signed two different messages: its key runs twice, or it lies"
          action: "chandlery doctor; stop the copy, or vote the validator out"
      - alert: ChandleryClockOff
        expr: chandlery_clock_offset_seconds > 5 or chandlery_clock_offset_seconds < -5
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "the clock of {{ $labels.instance }} is {{ $value | printf `%.0f` | reReplaceAll `-` `` }} s {{ if gt $value 0.0 }}ahead of{{ else }}behind{{ end }} most validators'"
          action: "let NTP set it: blocks dated too far ahead are refused"
      - alert: ChandleryDown
        expr: up{job="chandlery"} == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "the node {{ $labels.instance }} does not answer"
          action: "look whether it runs, and at the last lines of its log"
      - alert: ChandleryDiskFullWithinAWeek
        expr: chandlery_disk_free_bytes / chandlery_disk_bytes < 0.05 or predict_linear(chandlery_disk_free_bytes[6h], 7 * 86400) < 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "the disk of {{ $labels.instance }} has little room left"
          action: "make room: a validator with a full disk signs nothing"
      - alert: ChandleryFault
        expr: chandlery_faults > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} faults at {{ $labels.instance }}"
          action: "chandlery doctor says them in sentences"
