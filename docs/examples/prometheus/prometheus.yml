# A Prometheus configuration that scrapes a cluster and evaluates alerting rules. `nexus metrics --prometheus DIRECTORY`
# writes the scrape job for your hosts, with its token and CA certificate. Allow the server's address in hosts.yml:
#   metrics_from: [203.0.113.7]
global:
  scrape_interval: 30s

scrape_config_files:  # requires Prometheus 2.43; for older versions, paste the job into this file
  - /etc/prometheus/nexus/prometheus.yml

rule_files:
  - /etc/prometheus/nexus-rules.yml  # in the same directory as this example
