# Where the telemetry and the journal's events are, read in InfluxQL: docs/monitoring.md. INFLUXDB_URL is the server as
# Grafana's server sees it, e.g. http://influxdb:8086; INFLUXDB_DATABASE what InfluxQL calls the bucket, e.g. iace;
# INFLUXDB_TOKEN a token that may read it. The token stands in no file.
apiVersion: 1
datasources:
  - name: InfluxDB
    uid: iace-influxdb
    type: influxdb
    access: proxy
    url: ${INFLUXDB_URL}
    isDefault: false
    editable: false
    jsonData:
      version: InfluxQL
      dbName: ${INFLUXDB_DATABASE}
      httpMode: POST
      timeInterval: 1s # a tick
      httpHeaderName1: Authorization
    secureJsonData:
      httpHeaderValue1: Token ${INFLUXDB_TOKEN}
