global:
  scrape_interval: 10s
  evaluation_interval: 10s

rule_files: [rules.yml]

scrape_configs:
  - job_name: knhk-mesh
    # A collector names the process from which a series comes.
    honor_labels: true
    file_sd_configs:
      - files: [targets.yml]
