route: {receiver: people, group_by: [alertname]}
receivers: [{name: people, webhook_configs: [{url: $url}]}]
