output "endpoint" {
  description = "endpoint_url for SQS clients that leads to the nearest healthy region; null without the input endpoint."
  value       = var.endpoint == null ? null : "https://${var.endpoint.name}"
}

output "endpoints" {
  description = "Region -> endpoint_url for SQS clients."
  value       = { for region in [module.first, module.second, module.third] : region.name => region.endpoint }
}

output "access_key_secret" {
  description = "Name of the secret with the first access key: aws secretsmanager get-secret-value --secret-id NAME"
  value       = module.cluster.access_key_secret
}

output "instance_ids" {
  description = "Region -> machine -> instance, for aws ssm start-session --target."
  value       = { for region in [module.first, module.second, module.third] : region.name => region.instance_ids }
}

output "ca_secret" {
  description = "With small: name of the secret with the CA certificate of the endpoints."
  value       = module.cluster.ca_secret
}

output "networks" {
  description = "Region -> its VPC, for modules/peering."
  value       = { for vpc in [module.vpc_first, module.vpc_second, module.vpc_third] : vpc.network.region => vpc.network }
}

output "zone_id" {
  description = "The private DNS zone with the machines' names."
  value       = module.cluster.zone_id
}

output "backup_place" {
  description = "Where the backups go, as s3://BUCKET/NAME; null if they are declined."
  value       = module.first.backup_place
}
