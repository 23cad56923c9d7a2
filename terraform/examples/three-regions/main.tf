# A cluster over three regions, in new VPCs, under one name that fails over.

terraform {
  required_version = ">= 1.5"
  required_providers {
    aws = {
      source  = "hashicorp/aws"
      version = "~> 5.100"
    }
  }
}

provider "aws" {
  alias  = "first"
  region = var.regions[0]
}

provider "aws" {
  alias  = "second"
  region = var.regions[1]
}

provider "aws" {
  alias  = "third"
  region = var.regions[2]
}

variable "endpoint" {
  description = "The DNS name that clients use, and its public Route 53 zone. Without it, decline needs endpoint-tls, and clients do not fail over."
  type        = object({ name = string, zone_id = string })
  default     = null
}

variable "decline" {
  description = "The protections that you do without: link-tls, endpoint-tls, public-endpoint-tls, encryption-at-rest, backups."
  type        = set(string)
  default     = []
}

variable "link_tls_mode" {
  description = "To turn TLS between managers and nodes on in a running cluster, run `upgrade` with allow, then prefer, then require."
  type        = string
  default     = "require"
}

module "certificate_first" {
  count = var.endpoint == null ? 0 : 1

  source    = "../../modules/certificate"
  providers = { aws = aws.first }
  endpoint  = var.endpoint
}

module "certificate_second" {
  count = var.endpoint == null ? 0 : 1

  source       = "../../modules/certificate"
  providers    = { aws = aws.second }
  endpoint     = var.endpoint
  write_record = false
}

module "certificate_third" {
  count = var.endpoint == null ? 0 : 1

  source       = "../../modules/certificate"
  providers    = { aws = aws.third }
  endpoint     = var.endpoint
  write_record = false
}

module "shadowq" {
  source    = "../.."
  providers = { aws.first = aws.first, aws.second = aws.second, aws.third = aws.third }

  package          = var.package
  decline          = var.decline
  link_tls_mode    = var.link_tls_mode
  endpoint         = var.endpoint
  certificate_arns = concat(module.certificate_first[*].arn, module.certificate_second[*].arn, module.certificate_third[*].arn)
}

output "endpoint" {
  description = "endpoint_url for SQS clients: the nearest healthy region."
  value       = module.shadowq.endpoint
}

output "endpoints" {
  description = "Region -> endpoint_url for SQS clients."
  value       = module.shadowq.endpoints
}

output "access_key_secret" {
  description = "Name of the secret with the first access key."
  value       = module.shadowq.access_key_secret
}

output "backup_place" {
  description = "Where the backups go."
  value       = module.shadowq.backup_place
}

output "instance_ids" {
  description = "Region -> machine -> instance, for aws ssm start-session --target."
  value       = module.shadowq.instance_ids
}
