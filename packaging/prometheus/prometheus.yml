# Scrapes the gateways of one cluster. docs/monitoring.md says where the token and the certificate come from.
# File names are relative to this file.
rule_files: [rules.yml]

scrape_configs:
  - job_name: gatemesh
    scrape_interval: 15s
    scheme: https
    authorization: {credentials_file: gatemesh.token}
    tls_config: {ca_file: gatemesh.crt}
    static_configs:
      - targets: ["192.0.2.1:7443", "192.0.2.2:7443", "192.0.2.3:7443"]
