# What all regions share: the settings, a private DNS zone, and secrets. Terraform makes the secrets empty. The first
# machine that needs one puts its value there (modules/region/boot/common.sh), so no secret is in the state.

locals {
  home         = var.regions[0]
  domain       = "${var.name}.internal"
  etcd_regions = coalesce(var.etcd_regions, slice(var.regions, 0, min(3, length(var.regions))))

  secrets = merge({
    link       = "proves to each other that managers and nodes belong together"
    encryption = "encrypts the clients' access keys in etcd"
    authority  = "signs the certificates for etcd"
    access-key = "the first access key for SQS clients"
    backup-key = "encrypts the backups, unless they have a key of yours"
    }, var.small ? {
    authority = "signs all certificates, and encrypts messages at rest"
    ca        = "the certificate that SQS clients trust"
    } : {
    etcd-client    = "the certificate that managers show to etcd"
    link-authority = "signs the certificates of managers and nodes"
    node-key       = "encrypts messages at rest"
  })

  # secret -> the protection that it is for
  optional_secrets = { link-authority = "link-tls", node-key = "encryption-at-rest", backup-key = "backups" }
}

module "fixed" {
  source = "../fixed"
  settings = {
    name         = { value = var.name, instead = "For another name, make a second cluster, and move the clients there." }
    "regions[0]" = { value = local.home, instead = "Add new regions at the end." }
    etcd_regions = { value = join(", ", sort(local.etcd_regions)), instead = "Name these in etcd_regions if the first three regions have to change." }
  }
}

# Until this time, machines may write the secrets. Replace this resource to give them another day.
resource "terraform_data" "first_day" {
  input = timeadd(timestamp(), "24h")

  lifecycle {
    ignore_changes = [input]
  }
}

# A protection may be turned on in a running cluster, so its secret has a first day of its own.
resource "terraform_data" "first_day_of" {
  for_each = toset([for secret, protection in local.optional_secrets : secret if !contains(var.decline, protection)])
  input    = timeadd(timestamp(), "24h")

  lifecycle {
    ignore_changes = [input]
  }
}

resource "aws_route53_zone" "private" {
  name    = local.domain
  comment = "the machines of the ShadowQ cluster ${var.name}"

  vpc {
    vpc_id     = var.vpc_ids[local.home]
    vpc_region = local.home
  }

  # the other VPCs are associated below
  lifecycle {
    ignore_changes = [vpc]
  }
}

# Machines ask for each other before all names exist. Resolvers cache "no such name" for the lesser of this record's TTL
# and its last field: by default for 900 s.
resource "aws_route53_record" "soa" {
  zone_id         = aws_route53_zone.private.zone_id
  name            = local.domain
  type            = "SOA"
  ttl             = 5
  records         = ["${trimsuffix(aws_route53_zone.private.primary_name_server, ".")}. awsdns-hostmaster.amazon.com. 1 7200 900 1209600 5"]
  allow_overwrite = true
}

resource "aws_route53_zone_association" "private" {
  for_each   = toset(slice(var.regions, 1, length(var.regions)))
  zone_id    = aws_route53_zone.private.zone_id
  vpc_id     = var.vpc_ids[each.value]
  vpc_region = each.value
}

# Every region has a copy, so that machines start while another region is away.
resource "aws_secretsmanager_secret" "this" {
  for_each                = local.secrets
  name                    = "${var.name}/${each.key}"
  description             = "ShadowQ: ${each.value}"
  kms_key_id              = var.kms_key_arns[local.home]
  recovery_window_in_days = var.secret_recovery_days

  dynamic "replica" {
    for_each = slice(var.regions, 1, length(var.regions))
    content {
      region     = replica.value
      kms_key_id = var.kms_key_arns[replica.value]
    }
  }

  # Without them, the volumes, snapshots and backups that are kept could not be read.
  lifecycle {
    prevent_destroy = true
  }
}
