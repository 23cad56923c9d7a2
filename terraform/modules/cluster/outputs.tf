output "settings" {
  description = "For modules/region: what every region has to know."
  value = {
    name         = var.name
    domain       = local.domain
    home         = local.home
    regions      = var.regions
    etcd_regions = local.etcd_regions
    package      = var.package
    etcd_version = var.etcd_version
    public_url   = var.public_url
    decline      = var.decline
    link_tls     = contains(var.decline, "link-tls") ? "off" : var.link_tls_mode

    backup_age_max_s                = contains(var.decline, "backups") ? 0 : 3600 * var.backup_alarm_hours
    secrets_writable_until          = terraform_data.first_day.output
    optional_secrets_writable_until = { for secret, day in terraform_data.first_day_of : secret => day.output }
  }
}

output "zone_id" {
  description = "The private DNS zone."
  value       = aws_route53_zone.private.zone_id
  depends_on  = [aws_route53_record.soa, aws_route53_zone_association.private]
}

output "access_key_secret" {
  description = "Name of the secret with the first access key: aws secretsmanager get-secret-value --secret-id NAME"
  value       = aws_secretsmanager_secret.this["access-key"].name
}

output "ca_secret" {
  description = "With small: name of the secret with the CA certificate of the endpoints."
  value       = var.small ? aws_secretsmanager_secret.this["ca"].name : null
}
